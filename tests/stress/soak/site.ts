/** Where the locks of a soak are. */
import type { Protocol } from "../comparison/libraries/clients.ts";
import type { Random } from "./kinds.ts";

/** A fault, whose name is that of its function. */
export type Fault = (random: Random) => unknown;

/** Running servers. */
export interface Site extends AsyncDisposable {
  readonly protocol: Protocol;
  /** The one for single locks, then those of a quorum. */
  readonly ports: readonly number[];
  /** How the servers fail. */
  readonly faults: readonly Fault[];
  /** Resolves once all locks are gone, with what is left of them. */
  nothingLeft(): Promise<void>;
}
