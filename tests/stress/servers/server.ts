/** A server with locks, and how it can fail, whether it is Redis or PostgreSQL. */

/** A running server. */
export interface Server extends AsyncDisposable {
  readonly port: number;
  /** Suspends it: connections stay up, and nothing is answered. */
  freeze(): void;
  /** Undoes `freeze()`. */
  thaw(): void;
  /** Ends it at once, as a crash does. */
  kill(): Promise<void>;
  /** The same, and starts it again on the same port. */
  restart(): Promise<void>;
  /** Whether to refuse all writes from now on. */
  refuseWrites(on: boolean): Promise<void>;
  /** Deletes all locks, and whatever else is remembered of them. */
  deleteLocks(): Promise<void>;
  /**
   * Starts a server that can take over.
   *
   * @param isBehind Whether it gets nothing of what is written from now on.
   */
  startReplica(isBehind?: boolean): Promise<Replica>;
}

/** A server that gets what another one, its primary, writes. */
export interface Replica extends AsyncDisposable {
  readonly port: number;
  freeze(): void;
  thaw(): void;
  /** Resolves once it has all that the primary has. */
  caughtUp(): Promise<void>;
  /** Makes it the primary, after the other one was killed. */
  promote(): Promise<void>;
  /** The same, while the other one runs: nothing is lost. */
  takeOver(): Promise<void>;
}
