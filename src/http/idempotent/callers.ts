/**
 * Finds out which handlers have called the current function.
 *
 * V8 shows them in async stack traces, which cost nothing until we read one. Bun's traces end at a
 * `then()`, which is common in middleware, so there we use `AsyncLocalStorage`. We avoid that
 * elsewhere, because it slows down every promise in the process on Node 20 and 22.
 */

import { awaitersNow, type Call } from "../../core/handle/awaits.ts";

/** A call while it runs. A timer keeps its frames alive, so they must not keep a finished request. */
interface Frame {
  run: Call | undefined;
}

/** The part of an `AsyncLocalStorage` that we use. It stores the calls around the current one. */
interface Context {
  getStore(): readonly Frame[] | undefined;
  run<T>(store: readonly Frame[], fn: () => T): T;
}

/** How Bun provides its modules without an import, which would fail on other platforms. */
interface BunGlobals {
  process: {
    getBuiltinModule?(
      name: "node:async_hooks",
    ): { AsyncLocalStorage: new () => Context };
  };
}

const context = /* @__PURE__ */ createContext();

function createContext(): Context | undefined {
  if (!("Bun" in globalThis)) return undefined;
  const { process } = globalThis as unknown as BunGlobals;
  const hooks = process.getBuiltinModule?.("node:async_hooks");
  return hooks && new hooks.AsyncLocalStorage();
}

/** Starts `run` in such a way that `callersAmong()` can find it. */
export async function callVisibly(run: Call): Promise<unknown> {
  if (context === undefined) return await run.call();
  const around = context.getStore()?.filter((it) => it.run !== undefined) ?? [];
  const frame: Frame = { run };
  try {
    return await context.run([...around, frame], run.call);
  } finally {
    frame.run = undefined;
  }
}

/** Returns the `candidates` that have called the current function. It may miss one, but adds none. */
export function callersAmong<C extends { readonly run: Call }>(
  candidates: readonly C[],
): C[] {
  if (candidates.length === 0) return [];
  if (context === undefined) return awaitersNow(candidates);
  const around = context.getStore()?.map(({ run }) => run) ?? [];
  return candidates.filter(({ run }) => around.includes(run));
}
