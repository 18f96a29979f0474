/** The interface through which scenarios cause faults in a Redis or PostgreSQL server. */

/** A running server. */
export interface Server extends AsyncDisposable {
  readonly port: number;
  /** Suspends the server. Its connections stay open, but it doesn't reply. */
  freeze(): void;
  /** Undoes `freeze()`. */
  thaw(): void;
  /** Kills the server, as in a crash. */
  kill(): Promise<void>;
  /** Kills the server, and starts it again on the same port. */
  restart(): Promise<void>;
  /** Makes the server refuse all writes, or accept them again. */
  refuseWrites(on: boolean): Promise<void>;
  /** Deletes all locks and their related data. */
  deleteLocks(): Promise<void>;
  /**
   * Starts a replica of this server.
   *
   * @param isBehind If true, the replica receives none of the later writes.
   */
  startReplica(isBehind?: boolean): Promise<Replica>;
}

/** A replica that can take over from its primary. */
export interface Replica extends AsyncDisposable {
  readonly port: number;
  freeze(): void;
  thaw(): void;
  /** Resolves when the replica has caught up. */
  caughtUp(): Promise<void>;
  /** Promotes the replica after the primary was killed. */
  promote(): Promise<void>;
  /** Takes over from a running primary in a planned failover, which loses no data. */
  takeOver(): Promise<void>;
}
