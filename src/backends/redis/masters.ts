/** Tells the masters of a Cluster apart, also if the client does not show them. */

import type { Port } from "../../clients/port.ts";
import { slotOf } from "../../clients/slots.ts";
import type { Destination } from "../clean_up.ts";

/** So many slots in a row mostly have the same master. */
const BLOCK = 1_024;

/** The address of the master of `key`, or else its slot. `undefined` outside of a Cluster. */
export function masterOrSlotOf(
  port: Port,
  key: string,
): string | number | undefined {
  if (!port.isCluster) return undefined;
  const slot = slotOf((port.slotPrefix ?? "") + key);
  return port.masterOf?.(slot) ?? slot;
}

/** The same where a guess will do: a block of slots stands for a master that is not shown. */
export function destinationOf(port: Port, key: string): Destination {
  const at = masterOrSlotOf(port, key);
  return typeof at === "number"
    ? { master: Math.floor(at / BLOCK), slot: at }
    : { master: at };
}
