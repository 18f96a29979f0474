/** Sends a script and `WAIT` over the same node-redis connection. */

import type { RedisAdapter } from "../adapter.ts";

/** The members of a client that this needs. */
export interface Chaining {
  /** A chain of commands, all sent by one connection or not at all. */
  multi(firstKey?: string): {
    eval(script: string, options: { keys: string[]; arguments: string[] }): {
      /** Absent for a Cluster in version 4. */
      wait?(replicas: number, ms: number): Chain;
      addCommand(firstKey: undefined, words: string[]): Chain;
    };
  };
  /** Of a pool: lends one of its clients, which has no key prefix. */
  execute?<T>(use: (client: Chaining) => Promise<T>): Promise<T>;
  readonly options?: { url?: string; socket?: object };
  readonly masters?: readonly { readonly client?: unknown }[];
  /** Since version 5. */
  destroy?(): void;
}

/** A chain of commands that can be sent. */
interface Chain {
  execAsPipeline(): Promise<unknown[]>;
}

type EvalAndWait = NonNullable<RedisAdapter["evalAndWait"]>;

/** The `evalAndWait` of a client, pool, cluster or sentinel. */
export function evalAndWaitBy(
  client: Chaining,
  keyPrefix: string,
): EvalAndWait {
  if (client.execute === undefined) return (...args) => send(client, ...args);
  return (lua, keys, ...rest) =>
    client.execute!((one) =>
      send(one, lua, keys.map((key) => keyPrefix + key), ...rest)
    );
}

async function send(
  client: Chaining,
  ...[lua, keys, args, replicas, ms]: Parameters<EvalAndWait>
): ReturnType<EvalAndWait> {
  const options = { keys: [...keys], arguments: [...args] };
  // A Cluster of version 4 does not find the keys of a script.
  const firstKey = client.destroy === undefined ? keys[0] : undefined;
  const chain = client.multi(firstKey).eval(lua, options);
  const words = ["WAIT", String(replicas), String(ms)];
  const whole = chain.wait?.(replicas, ms) ??
    chain.addCommand(undefined, words);
  const wasHandedOff = watchForHandOff(client);
  const [evaluated, waited] = await whole.execAsPipeline();
  for (const reply of [evaluated, waited]) {
    if (reply instanceof Error) throw reply;
  }
  // On a connection that has written nothing, all replicas are up to date.
  return [evaluated, wasHandedOff() ? 0 : waited];
}

/**
 * A function that tells whether the server has sent the client to another endpoint since.
 * It swaps its socket then, even within a chain, and only its options show that.
 */
function watchForHandOff(client: Chaining): () => boolean {
  const nodes = client.masters?.map((master) => master.client) ?? [client];
  const endpoints = () =>
    nodes.flatMap((node) => {
      const { url, socket } = (node as Chaining | undefined)?.options ?? {};
      return [url, socket];
    });
  const before = endpoints();
  return () => endpoints().some((it, i) => it !== before[i]);
}
