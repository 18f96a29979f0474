/** Defines Lua scripts, and runs them by their hash. */

import type { Verdict } from "../../../core/backend/backend.ts";
import { callAsync } from "../../../core/common/errors.ts";
import { systemClock, within } from "../../../core/util/clock.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { inText } from "../clients/text.ts";
import { noteProgress } from "./progress.ts";

/** The names of the keys or arguments of a script. */
type Names = readonly string[];

/** One value for each name. */
type Values<All extends Names> = { [I in keyof All]: string };

/** What is sent of a script. */
export interface Source {
  /** Its full text. */
  readonly lua: string;
  /** Its hash, by which servers cache it. Computed at the first use. */
  sha: string | undefined;
  /** The same while it is being computed. */
  digest?: Promise<string>;
}

/** A script with named keys and arguments, and a function that reads its reply. */
export interface Script<Result, Keys = Names, Args = Names> extends Source {
  readonly keys?: Keys;
  readonly args?: Args;
  readonly decode: (reply: unknown) => Result;
}

/**
 * Defines a script. The names become local variables in Lua, and types in TypeScript.
 * Without names, the script takes any number of keys or arguments.
 *
 * A server that is out of memory refuses ZADD, SET and the like, but only as the first
 * write of a script. So a script that renews, passes on or gives up what is there begins
 * with DEL, ZREM, ZPOPMIN or PEXPIRE. But while a slot of a Cluster is being moved, a script
 * can't write a key again that it has deleted: see `keysAtRest()`.
 */
export function define<
  Result,
  const Keys extends Names = Names,
  const Args extends Names = Names,
>(script: Omit<Script<Result, Keys, Args>, "sha">): Script<Result, Keys, Args> {
  const locals = (names: Names = [], from: string) =>
    names.map((name, i) => `local ${name} = ${from}[${i + 1}]\n`).join("");
  return {
    ...script,
    lua: locals(script.keys, "KEYS") + locals(script.args, "ARGV") + script.lua,
    decode(reply) {
      try {
        return script.decode(inText(reply));
      } catch {
        throw new UnexpectedReply();
      }
    },
    sha: undefined,
  };
}

/**
 * The error for a reply that none of our scripts gives, such as `QUEUED` in a
 * transaction. It says nothing about the lock.
 */
export class UnexpectedReply extends Error {
  override readonly name = "UnexpectedReply";

  constructor() {
    super("The answer is none of the script's");
  }
}

/** Reads a number. Clients may return it as text, and test doubles true and false. */
export function toNumber(reply: unknown): number {
  const isNumeric = typeof reply === "number" || typeof reply === "boolean";
  const number = Number(isNumeric ? reply : String(reply).trim() || NaN);
  if (!Number.isFinite(number)) throw new UnexpectedReply();
  return number;
}

/** The meaning of the number at the start of a reply. */
export function meaningOf<Meaning>(
  reply: unknown,
  meanings: Readonly<Record<number, Meaning>>,
): Meaning {
  const meaning = meanings[toNumber(reply)];
  if (meaning === undefined) throw new UnexpectedReply();
  return meaning;
}

/** The replies to a command that only the owner may give. */
export const VERDICTS = { 1: "done", 0: "absent", [-1]: "taken" } as const;
/** The verdict of such a reply. */
export const toVerdict = (reply: unknown): Verdict =>
  meaningOf(reply, VERDICTS);

const IS_DONE = { 1: true, 0: false };
/** Whether the reply means that it was done. */
export const isDone = (reply: unknown): boolean => meaningOf(reply, IS_DONE);

/** Reads a PTTL: -2 means that the key is gone, -1 that it has no expiry. */
export const toLeftMs = (reply: unknown): number => {
  const ms = toNumber(reply);
  return ms === -1 ? Infinity : Math.max(0, ms);
};

/**
 * Runs `script` by its hash. If the server does not know it, because it is new, was
 * restarted or told to forget its scripts, the full text is sent.
 */
export function run<Result, Keys extends Names, Args extends Names>(
  redis: RedisAdapter,
  script: Script<Result, Keys, Args>,
  keys: Values<Keys>,
  args: Values<Args>,
): Promise<Result> {
  return runThen(redis, script, keys, args, (result) => result, rethrow);
}

/** Throws `cause`. */
export function rethrow(cause: unknown): never {
  throw cause;
}

/**
 * As `run()` with `then` and `fail`, but with one promise for all, as every lock needs
 * it.
 */
export function runThen<Result, Keys extends Names, Args extends Names, Then>(
  redis: RedisAdapter,
  script: Script<Result, Keys, Args>,
  keys: Values<Keys>,
  args: Values<Args>,
  then: (result: Result) => Then | Promise<Then>,
  fail: (cause: unknown) => Then | Promise<Then>,
): Promise<Then> {
  const decoded = (reply: unknown) => {
    let result: Result;
    try {
      result = script.decode(reply);
    } catch (cause) {
      return fail(cause);
    }
    return then(result);
  };
  const { sha, lua } = script;
  if (redis.evalSha === undefined) {
    return callAsync(() => redis.eval(lua, keys, args)).then(decoded, fail);
  }
  if (sha === undefined) {
    return prepare(script).then(() =>
      runThen(redis, script, keys, args, then, fail)
    );
  }
  const reply = callAsync(() => redis.evalSha!(sha, keys, args, lua));
  return reply.then(decoded, (error) => {
    if (!isUnknown(error)) return fail(error);
    noteProgress(redis);
    return load(redis, script, keys, args).then(decoded, fail);
  });
}

/** The same with the full text, whether the server knows the script or not. */
export function runInFull<Result, Keys extends Names, Args extends Names>(
  redis: RedisAdapter,
  script: Script<Result, Keys, Args>,
  keys: Values<Keys>,
  args: Values<Args>,
): Promise<Result> {
  return callAsync(() => redis.eval(script.lua, keys, args))
    .then(script.decode);
}

/** Whether the server does not know the script. */
function isUnknown(error: unknown): boolean {
  return /NOSCRIPT|NoScriptError/.test(String(error));
}

/** A script whose full text is being sent. */
interface Loading {
  readonly redis: RedisAdapter;
  readonly since: number;
  /** Resolves when the server has answered, or takes too long. */
  readonly done: Promise<void>;
}

const loading = new Map<object, Loading>();

/** How long to wait for another request that sends the text. */
const LOADING_MS = 100;

/** Sends the full text of a script that the server does not know. */
function load(
  redis: RedisAdapter,
  script: Source,
  keys: readonly string[],
  args: readonly string[],
): Promise<unknown> {
  const evalInFull = () => callAsync(() => redis.eval(script.lua, keys, args));
  // Thousands of calls may get this error at once, so only one sends the text. The others
  // wait, but not for long, as that request may be lost.
  const other = loading.get(script);
  if (other?.redis === redis && systemClock.now() - other.since < LOADING_MS) {
    return other.done
      .then(() => redis.evalSha!(script.sha!, keys, args, script.lua))
      .catch((error) => {
        if (!isUnknown(error)) throw error;
        return evalInFull();
      });
  }
  const reply = evalInFull();
  const answered = reply.then(() => {}, () => {}).then(() => {
    if (loading.get(script) === own) loading.delete(script);
  });
  const done = within(systemClock, LOADING_MS, () => answered).catch(() => {});
  const own: Loading = { redis, since: systemClock.now(), done };
  loading.set(script, own);
  return reply;
}

/** Computes the hash of `script`, so that its first run need not wait for it. */
export async function prepare(script: Source): Promise<void> {
  // One promise for all calls. With one for each, their order could change.
  script.digest ??= sha1(script.lua);
  script.sha = await script.digest;
}

/** No server knows it, so it is sent the full text each time. */
const NO_HASH = "0".repeat(40);

async function sha1(text: string): Promise<string> {
  // Jest's jsdom has neither.
  if (globalThis.TextEncoder === undefined || crypto.subtle === undefined) {
    return NO_HASH;
  }
  const bytes = new TextEncoder().encode(text);
  const digest = new Uint8Array(await crypto.subtle.digest("SHA-1", bytes));
  return [...digest].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}
