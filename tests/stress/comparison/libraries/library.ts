/** The common interface through which every lock library is tested. */

/** How a lock is asked for. */
export interface Request {
  readonly key: string;
  readonly leaseMs: number;
  readonly waitMs: number;
  /** Cancels the wait, where the library supports that. */
  readonly signal: AbortSignal;
}

/** A held lock. */
export interface Held {
  /** Whether it is still held, asked as the library's documentation shows. */
  isHeld(): boolean;
  /** The fencing token, where the library has them. */
  readonly token?: number | undefined;
}

/** Runs `work` under the lock; rejects if it can't be acquired. */
export type WithLock = (
  request: Request,
  work: (lock: Held) => Promise<void>,
) => Promise<unknown>;

/** A library, used as its own documentation shows. */
export interface Library {
  /** The npm packages whose versions the report names. */
  readonly packages: readonly string[];
  /** What is called, with every setting that is not a default. */
  readonly usage: string;
  /** What has the locks. Default: Redis. */
  readonly server?: "postgres";
  /** Whether a caller can cancel its wait. */
  readonly canCancel?: boolean;
  /** Connects to one server, or to several independent ones. */
  connect(urls: readonly string[]): Promise<WithLock>;
}
