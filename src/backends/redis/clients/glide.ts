/** The adapter for Valkey GLIDE 2, for a single server or a Cluster. */

import type { RedisAdapter } from "./adapter.ts";
import { whenThereIsRoom } from "./backpressure.ts";
import { command, scan } from "./command.ts";
import { clustered, emptyWrite, keyAt, mastersOf } from "./masters.ts";

/** How many random nodes are asked for the masters, as one may have been removed. */
const MOST_ASKED = 8;

/** The members of a Valkey GLIDE client that the library uses. */
export interface GlideClient {
  /** Sends one command, given as a list of strings. */
  customCommand(args: string[]): Promise<unknown>;
  /** Never called. It distinguishes a client from a batch of commands. */
  close(errorMessage?: string): void;
}

/** Members that are only read, or that some GLIDE clients lack. */
interface Extras {
  readonly isClosed?: boolean;
  readonly config?: {
    readonly readFrom?: string;
    readonly compression?: { readonly enabled?: boolean };
  };
  customCommand(
    args: string[],
    options: { decoder: number; route?: Route | undefined },
  ): Promise<unknown>;
  fcallWithRoute?: unknown;
}

/** `Decoder.Bytes`. As a string, it refuses a reply with a value that is no text. */
const BYTES = 0;

/** A SCAN that is sent to the primary, as all scripts are. */
const SCAN_AT_PRIMARY = `return redis.call("SCAN", unpack(ARGV))`;

/** A SET whose value GLIDE does not compress: scripts have to read the owner. */
const SET_AS_IT_IS = `return redis.call("SET", KEYS[1], unpack(ARGV))`;

/** Which node of a Cluster to ask. */
type Route =
  | "randomNode"
  | { type: "primarySlotId"; id: number }
  | { type: "routeByAddress"; host: string; port: number };

/**
 * Creates the adapter for a GLIDE client. Its waiters poll, because its subscriptions are fixed
 * when it is created. When the connection is lost, it rejects the commands that have no reply.
 */
export function glide(glideClient: GlideClient): RedisAdapter {
  const client = glideClient as unknown as Extras;
  const send = (args: string[], route?: Route) =>
    // By default it refuses more than 1,000 commands at once.
    whenThereIsRoom(() => client.customCommand(args, { decoder: BYTES, route }))
      .catch((error) => {
        throw inServersWords(error);
      });
  const one: RedisAdapter = {
    ...command((args) => send(args)),
    isClosed: () => client.isClosed ?? false,
    // Otherwise the pages would come from several replicas, each with cursors of its own.
    ...(client.config?.readFrom ?? "primary") !== "primary" && {
      scan: (pattern) =>
        scan(
          ([, ...args]) => send(["EVAL", SCAN_AT_PRIMARY, "0", ...args]),
          pattern,
        ),
    },
  };
  const adapter: RedisAdapter = client.fcallWithRoute === undefined ? one : {
    ...clustered(one, (key) => send(emptyWrite(key))),
    async *scan(pattern) {
      const askAny = (args: string[]) => send(args, "randomNode");
      for (const master of await mastersOf(askAny, MOST_ASKED)) {
        // It can't route to an address that it has not been redirected to.
        await send(["PTTL", keyAt(master)]).catch(() => {});
        const { host, port, ranges: [[id]] } = master;
        // A node may not know its address, or be told to keep it to itself.
        const node: Route = host
          ? { type: "routeByAddress", host, port }
          : { type: "primarySlotId", id };
        yield* scan((args) => send(args, node), pattern);
      }
    },
  };
  if (client.config?.compression?.enabled) {
    const { setIfAbsent } = adapter;
    // `heedMinReplicas()` replaces `adapter.eval`, and its empty write must remain a plain SET.
    adapter.setIfAbsent = (key, value, unit, amount) =>
      value === ""
        ? setIfAbsent(key, value, unit, amount)
        : adapter.eval(SET_AS_IT_IS, [key], [value, unit, `${amount}`, "NX"]);
  }
  return adapter;
}

/** The server's codes for which GLIDE has other names. */
const CODES: Readonly<Record<string, string>> = {
  BusyLoading: "LOADING",
  PermissionDenied: "NOPERM",
  Response: "ERR",
};

/**
 * Restores the server's error text. GLIDE changes it to `… signalled by the server: -
 * NoScriptError: No matching script.`, or, if it does not know the code, to `OOM: …`. While
 * it connects, that comes after the address.
 */
function inServersWords(error: unknown): unknown {
  if (!(error instanceof Error)) return error;
  const signalled = /signalled by the server: - (\w+?)(?:Error)?: (.*)/s
    .exec(error.message);
  const plain = /(?:^|error for address `.*?`: )([A-Z]+): (.*)/s
    .exec(error.message);
  const [, name, text] = signalled ?? plain ?? [];
  if (name === undefined) return error;
  const code = CODES[name] ?? name.toUpperCase();
  return new Error(`${code} ${text}`, { cause: error });
}
