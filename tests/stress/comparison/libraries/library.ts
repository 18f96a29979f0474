/** The common interface through which every lock library is tested. */

/** A request for a lock. */
export interface Request {
  readonly key: string;
  readonly leaseMs: number;
  readonly waitMs: number;
  /** Cancels the wait, where the library supports that. */
  readonly signal: AbortSignal;
}

/** A held lock. */
export interface Held {
  /** Checks whether the lock is still held, in the way that the library's documentation shows. */
  isHeld(): boolean;
  /** The fencing token, if the library supports fencing. */
  readonly token?: number | undefined;
}

/** Runs `work` under the lock, or rejects if the lock can't be acquired. */
export type WithLock = (
  request: Request,
  work: (lock: Held) => Promise<void>,
) => Promise<unknown>;

/** A library, used as its own documentation shows. */
export interface Library {
  /** The npm packages whose versions are listed below the table. */
  readonly packages: readonly string[];
  /** Describes how the library is called, including every setting that isn't a default. */
  readonly usage: string;
  /** The backend that stores the locks. Default: Redis. */
  readonly server?: "postgres";
  /** Whether a caller can cancel its wait. */
  readonly canCancel?: boolean;
  /** Connects to one server, or to several independent ones. */
  connect(urls: readonly string[]): Promise<WithLock>;
}
