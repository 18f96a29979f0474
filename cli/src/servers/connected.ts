/** What a call has of the servers, of whatever kind they are. */
import { type Backend, releaseAll } from "@dreamer/utils/lock";

/** The connected servers of one call. */
export interface Servers {
  /** One server, or the quorum of several. */
  readonly on: Backend;
  /** Their names, for messages. */
  readonly names: readonly string[];
  /** Why the last connection to one of them has failed, unless it has a new one. */
  connectionError?(index: number): unknown;
  /** Waits until all commands are answered, for a moment at most. */
  settle(): Promise<void>;
}

/** A call on a quorum ends with a majority. The other servers have to get it, too. */
export async function reachAll(servers: Servers): Promise<void> {
  if (servers.names.length > 1) await servers.settle();
}

/**
 * Before the exit: waits until a release at a single server will last. One that has failed is
 * being repeated, and PostgreSQL answers before it is on the disk.
 */
export async function finishRelease(on: Backend): Promise<void> {
  if (on.servers === undefined) await releaseAll(on);
}
