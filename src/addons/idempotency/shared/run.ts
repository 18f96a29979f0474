/** Describes a run, and what is stored of it. Other versions read what is stored. */

/** A result in the stored format. It has only `status` if its content could not be stored. */
export type StoredValue = {
  status: number;
  headers?: [string, string][];
  base64?: string;
};

/** What is stored for a key: the first result, and the fingerprint of its call. */
export type StoredEntry = StoredValue & {
  fingerprint: string;
  /** Where a 301, 307 or 308 leads: see `http/idempotent/location.ts`. */
  destination?: string;
};

/** What became of a call of the work, whose result is an `R`. */
export type WorkRun<R> =
  | { readonly type: "threw"; readonly error: unknown }
  /** The result isn't stored, so a retry runs the work again. */
  | { readonly type: "retryable"; readonly result: R }
  | FinalRun<R>;

/** A run whose result every retry gets, for `keepMs`. */
interface FinalRun<R> {
  readonly type: "final";
  readonly result: R;
  readonly entry: StoredEntry;
  readonly keepMs: number;
}
