/**
 * Defines the outcome of one execution of idempotent work, and the format in which its result is
 * stored. Other versions of this library read that format, so it must not change.
 */

/** A result in the stored format. It has only `status` if its content could not be stored. */
export type StoredValue = {
  status: number;
  headers?: [string, string][];
  base64?: string;
};

/**
 * What is stored for a key: the first call's result, and the fingerprint of that call, which is a
 * hash of its request or payload.
 */
export type StoredEntry = StoredValue & {
  fingerprint: string;
  /** Where a 301, 307 or 308 leads: see `http/idempotent/location.ts`. */
  destination?: string;
};

/** How one execution of the user's work or handler ended. `R` is the type of its result. */
export type WorkRun<R> =
  | { readonly type: "threw"; readonly error: unknown }
  /** The result isn't stored, so a retry runs the work again. */
  | { readonly type: "retryable"; readonly result: R }
  | FinalRun<R>;

/** The work has returned a result that is to be stored, and replayed to retries for `keepMs`. */
interface FinalRun<R> {
  readonly type: "final";
  readonly result: R;
  readonly entry: StoredEntry;
  readonly keepMs: number;
}
