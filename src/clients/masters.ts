/**
 * The masters of a Cluster, as the Cluster itself tells of them. A client knows only those
 * that it was redirected to, and nothing redirects a SCAN.
 */

import { tagFor } from "./slots.ts";
import { inText } from "./text.ts";

/** A master that has slots. */
export interface Master {
  readonly id: string;
  readonly host: string;
  readonly port: number;
  /** The first and the last slot of each of its ranges. */
  readonly ranges: [from: number, to: number][];
}

type Slots = [
  from: number,
  to: number,
  [host: string, port: number, id: string],
][];

/** A node that was removed from its Cluster, and still runs, says that there are no slots. */
export function noSlots(): Error {
  return new Error("CLUSTERDOWN The node knows of no slots");
}

/**
 * Asks for the masters, by a function that sends a command to any node.
 *
 * @param tries How often to ask for an answer that has slots.
 */
export async function mastersOf(
  send: (args: string[]) => Promise<unknown>,
  tries: number = 1,
): Promise<Master[]> {
  const slots = inText(await send(["CLUSTER", "SLOTS"])) as Slots;
  if (slots.length === 0) {
    if (tries === 1) throw noSlots();
    return await mastersOf(send, tries - 1);
  }
  const masters = new Map<string, Master>();
  for (const [from, to, [host, port, id]] of slots) {
    if (!masters.has(id)) {
      masters.set(id, { id, host, port, ranges: [] });
    }
    masters.get(id)!.ranges.push([from, to]);
  }
  return [...masters.values()];
}

/**
 * A key that redirects a client to `master`, if it does not know that one. Nobody writes to
 * it. It is among those that the documented user may read.
 */
export function keyAt({ ranges: [[slot]] }: Master): string {
  return `{${tagFor(slot)}}:lock:list`;
}

/** What Valkey 9.1 answers in the place of READONLY, at a replica in a Cluster. */
export const NOT_LOCAL = "Attempted to access a non local key";

/**
 * Whether a script was refused by a former master. That redirects no scripts on the
 * connections of a client that reads from replicas, so the client would stay with it. The
 * script has written nothing.
 */
export function isAtReplica(error: unknown): boolean {
  const text = String(error);
  return /\bREADONLY\b/.test(text) || text.includes(NOT_LOCAL);
}

/** A write that changes nothing. A replica redirects it to the master of `key`. */
export function emptyWrite(key: string): string[] {
  return ["RENAMENX", key, key];
}
