/** Keeps a Cluster client of node-redis working while masters change. */

import { keyAt, mastersOf } from "../masters.ts";
import type { Port } from "../port.ts";

/** The members of a Cluster client that are used. */
export interface Cluster {
  readonly isOpen: boolean;
  readonly masters: readonly { readonly id: string }[];
  /** Since version 5. */
  destroy?(): void;
  nodeClient(node: unknown): Node | Promise<Node>;
  /** Without a first key, each call takes the next node. */
  sendCommand(
    firstKey: string | undefined,
    isReadonly: boolean,
    words: string[],
  ): Promise<unknown>;
}

/** The client of one node. */
interface Node {
  sendCommand(words: string[]): Promise<unknown>;
}

/** The differences of a Cluster client from `port`. */
export function byCluster(port: Port, client: Cluster): Partial<Port> {
  const { slotPrefix = "" } = port;
  const scripts = client.destroy === undefined ? routedScripts(client) : port;
  let resent = 0;
  const insist = async <T>(key: string, send: () => Promise<T>): Promise<T> => {
    try {
      return await send();
    } catch (error) {
      if (isSlotLost(error)) {
        // All nodes but one redirect this.
        for (let left = client.masters.length; left > 0; left--) {
          await client.sendCommand(undefined, false, [
            "PTTL",
            slotPrefix + key,
          ]);
        }
      } else if (isDropped(error) && client.isOpen) resent++;
      else throw error;
      return await send();
    }
  };
  return {
    setIfAbsent: (key, ...args) =>
      insist(key, () => port.setIfAbsent(key, ...args)),
    eval: (lua, keys, args) =>
      insist(keys[0], () => scripts.eval(lua, keys, args)),
    evalSha: (sha, keys, ...rest) =>
      insist(keys[0], () => scripts.evalSha!(sha, keys, ...rest)),
    resent: () => resent,
    async *scan(pattern) {
      const node = await client.nodeClient(client.masters[0]);
      for (
        const master of await mastersOf((words) => node.sendCommand(words))
      ) {
        if (client.masters.some(({ id }) => id === master.id)) continue;
        const key = keyAt(master);
        const full = slotPrefix + key;
        await insist(
          key,
          () => client.sendCommand(full, false, ["PTTL", full]),
        );
      }
      yield* port.scan!(pattern);
    },
  };
}

/**
 * If the client asks during a failover who has which slots, some may be missing in the
 * answer. From then on it throws a TypeError for all their keys, and asks again only when a
 * node redirects a command.
 */
function isSlotLost(error: unknown): boolean {
  return error instanceof TypeError && /\bmaster\b/.test(error.message);
}

/**
 * When a former master redirects one command, the client closes that connection, and rejects
 * the others that are under way on it.
 */
function isDropped(error: unknown): boolean {
  return /Disconnects client|The client is closed/.test(String(error));
}

/** Version 4 does not find the keys of a script, and would send it to any node. */
function routedScripts(client: Cluster): Pick<Port, "eval" | "evalSha"> {
  const by = (command: string): Port["eval"] => (script, keys, args) => {
    const words = [command, script, String(keys.length), ...keys, ...args];
    return client.sendCommand(keys[0], false, words);
  };
  return { eval: by("EVAL"), evalSha: by("EVALSHA") };
}
