/** What a call has of the servers, of whatever kind they are. */
import type { Backend, LockEvent } from "@dreamer/utils/lock";

/** What a call does with the servers. */
export interface Use {
  /** The observer of its lock. */
  readonly onEvent?: (event: LockEvent) => void;
  /** Whether it holds a lock that it renews, and that soon expires without it. */
  readonly isRenewed?: boolean;
}

/** The connected servers of one call. */
export interface Servers {
  /** One server, or the quorum of several. */
  readonly on: Backend;
  /** Their names, for messages. */
  readonly names: readonly string[];
  /** Waits until all commands are answered, for a moment at most. */
  settle(): Promise<void>;
}

/** A call on a quorum ends with a majority. The other servers have to get it, too. */
export async function reachAll(servers: Servers): Promise<void> {
  if (servers.names.length > 1) await servers.settle();
}
