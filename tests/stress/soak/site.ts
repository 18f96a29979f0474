/** The interface of the servers that store the locks of a soak. */
import type { Protocol } from "../servers/clients.ts";
import type { Random } from "./kinds.ts";

/** Causes a fault. The history records it under the function's name. */
export type Fault = (random: Random) => unknown;

/** A set of running servers. */
export interface Site extends AsyncDisposable {
  readonly protocol: Protocol;
  /** The port of the server for ordinary locks, followed by the ports of the quorum, if any. */
  readonly ports: readonly number[];
  /** The faults that these servers can have. */
  readonly faults: readonly Fault[];
  /** Resolves when all locks and queues are gone, and rejects if any are left behind. */
  nothingLeft(): Promise<void>;
}
