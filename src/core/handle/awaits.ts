/**
 * Asks the engine which functions await the current one.
 *
 * V8 (Node, Deno) and Bun name them in stack traces. `AsyncLocalStorage` would tell only where
 * a call was made, not whether anybody awaits it, and slows down all promises of a process on
 * Node 20 and 22.
 */

import { drawOwner } from "../common/owners.ts";

/** How many functions to look at. */
const DEPTH = 200;

/** A line of a stack trace. */
interface CallSite {
  getFunctionName(): string | null;
}

/** What V8 adds to `Error`. */
interface Engine {
  stackTraceLimit: number | undefined;
  prepareStackTrace: ((error: Error, sites: CallSite[]) => unknown) | undefined;
}

/** A call of an async function. */
export interface Call {
  /** The function, which is called once. */
  readonly call: () => Promise<unknown>;
  /** What it returned. */
  result?: Promise<unknown>;
  /** What it is called in stack traces, once it was looked for. */
  name?: string;
}

/**
 * One of `callers` that `counts`, and awaits the function that calls this and awaits the answer.
 * None if the engine doesn't tell: in code that was compiled to ES2016 or older, and under Bun
 * if there is a `Promise.all()` in between. It can't tell `Promise.race()` from `await`.
 */
export async function findAwaiter<C extends { readonly run: Call }>(
  callers: readonly C[],
  counts: (caller: C) => boolean,
): Promise<C | undefined> {
  if (!("Bun" in globalThis)) return awaitersNow(callers).find(counts);
  for (const caller of callers) {
    if (counts(caller) && await isShownByBun(caller.run)) return caller;
  }
}

/** All of `callers` that await the current function, by one stack trace. None under Bun. */
export function awaitersNow<C extends { readonly run: Call }>(
  callers: readonly C[],
): C[] {
  for (const { run } of callers) {
    if (run.name !== undefined) continue;
    // Not counted, as a program may have two copies of this package.
    run.name = `holds a lock ${drawOwner()}`;
    Object.defineProperty(run.call, "name", { value: run.name });
  }
  const names = namesOfCallers();
  // With Promise.any() they may go on without this call.
  const end = names.indexOf("any");
  const awaiting = new Set(end < 0 ? names : names.slice(0, end));
  return callers.filter(({ run }) => awaiting.has(run.name!));
}

function namesOfCallers(): (string | null)[] {
  const engine = Error as unknown as Engine;
  const { stackTraceLimit, prepareStackTrace } = engine;
  try {
    engine.stackTraceLimit = DEPTH;
    // Not that of an error tracker, which may read source maps.
    engine.prepareStackTrace = (_, sites) =>
      sites.map((site) => site.getFunctionName());
    try {
      const { stack } = new Error() as { stack?: unknown };
      return Array.isArray(stack) ? stack : [];
    } finally {
      engine.stackTraceLimit = stackTraceLimit;
      engine.prepareStackTrace = prepareStackTrace;
    }
  } catch {
    return []; // `Error` is frozen.
  }
}

/** Resolves when the look before has ended, as all of them use the same names. */
let isFree: Promise<void> = Promise.resolve();

/**
 * Bun shows names as they are in the source, so all calls look the same. But of the functions
 * that await a promise it shows the latest. If that is each time the one that was added, the
 * trace leads through the promise.
 */
async function isShownByBun({ result }: Call): Promise<boolean> {
  const awaiters = {
    async awaitsFirst() {
      await result;
    },
    async awaitsSecond() {
      await result;
    },
  };
  const before = isFree;
  let end = () => {};
  isFree = new Promise((resolve) => end = resolve);
  await before;
  try {
    for (const [name, awaiter] of Object.entries(awaiters)) {
      awaiter().catch(() => {});
      if (!(await traceOfBun()).includes(name)) return false;
    }
    return true;
  } catch {
    return false; // `Error` is frozen.
  } finally {
    end();
  }
}

/** Bun follows a `return` without `await` only for errors of files. */
async function traceOfBun(): Promise<string> {
  const { Bun } = globalThis as unknown as {
    Bun: { file(path: string): { text(): Promise<string> } };
  };
  const engine = Error as unknown as Engine;
  const { stackTraceLimit } = engine;
  try {
    engine.stackTraceLimit = DEPTH;
    return await Bun.file("").text();
  } catch (error) {
    return String((error as Error).stack);
  } finally {
    engine.stackTraceLimit = stackTraceLimit;
  }
}
