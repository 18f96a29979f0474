/**
 * Lets a Cluster client of node-redis find slots that it has lost.
 *
 * If it asks during a failover who has which slots, some may be missing in the answer. From
 * then on it throws a TypeError for all their keys, and asks again only when a node redirects
 * a command.
 */

import type { Port } from "../port.ts";

/** The members of a Cluster client that are used. */
export interface Cluster {
  readonly masters: readonly unknown[];
  /** Without a first key, each call takes the next node. */
  sendCommand(
    firstKey: undefined,
    isReadonly: boolean,
    words: string[],
  ): Promise<unknown>;
}

/** The commands of `port` that find lost slots, and are then repeated. */
export function findingSlots(port: Port, client: Cluster): Partial<Port> {
  const { slotPrefix = "" } = port;
  const found = async <T>(key: string, send: () => Promise<T>): Promise<T> => {
    try {
      return await send();
    } catch (error) {
      const isLost = error instanceof TypeError &&
        /\bmaster\b/.test(error.message);
      if (!isLost) throw error;
      // All nodes but one redirect this.
      for (let left = client.masters.length; left > 0; left--) {
        await client.sendCommand(undefined, false, ["PTTL", slotPrefix + key]);
      }
      return await send();
    }
  };
  return {
    setIfAbsent: (key, ...args) =>
      found(key, () => port.setIfAbsent(key, ...args)),
    eval: (lua, keys, args) => found(keys[0], () => port.eval(lua, keys, args)),
    evalSha: (sha, keys, ...rest) =>
      found(keys[0], () => port.evalSha!(sha, keys, ...rest)),
  };
}
