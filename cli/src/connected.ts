/** What a call has of the servers, of whatever kind they are. */
import type { Backend } from "@dreamer/utils/lock";

/** The connected servers of one call. */
export interface Servers {
  /** One server, or the quorum of several. */
  readonly on: Backend;
  /** Their names, for messages. */
  readonly names: readonly string[];
  /** Waits until all commands are answered, for a moment at most. */
  settle(): Promise<void>;
}
