/** Records the rejections and exceptions that nobody catches, so that a test can fail for them. */
import process from "node:process";
import { setImmediate } from "node:timers";

// The state is on globalThis, because Bun can load this module again for each file of one process.
const SLOT = Symbol.for("dreamer.tests.uncaught");
const globals = globalThis as unknown as {
  [SLOT]?: { errors: unknown[]; isRecording: boolean };
};
const state = globals[SLOT] ??= { errors: [], isRecording: false };

/** The errors that no test has reported yet. */
export const uncaught: unknown[] = state.errors;

// Deno reports an error of loading as an unhandled rejection, which its `node:test` drops once a
// test has been registered. This listener comes first, and leaves such an error to `deno test`.
if ("Deno" in globalThis) {
  for (const type of ["unhandledrejection", "error"]) {
    addEventListener(type, (event) => {
      if (!state.isRecording) event.stopImmediatePropagation();
    });
  }
}

/**
 * Waits until the runtime has reported unhandled rejections, which it does after all microtasks.
 */
export async function rejectionsReported(): Promise<void> {
  await new Promise<void>((resolve) => setImmediate(resolve));
  await new Promise<void>((resolve) => setImmediate(resolve));
}

/** Rejects if `uncaught` has errors from the index `start` on, and removes them. */
export async function assertAllCaught(start = 0): Promise<void> {
  await rejectionsReported();
  const errors = uncaught.splice(start);
  if (errors.length > 0) {
    throw new Error(describe(errors), { cause: errors[0] });
  }
}

/**
 * Starts recording errors. Call it when a test or hook starts. Any earlier, the listeners would
 * swallow the error of a file that fails to load.
 */
export function recordUncaught(): void {
  if (state.isRecording) return;
  state.isRecording = true;
  const { errors } = state;
  const record = (reason: unknown) => void errors.push(reason);
  process.on("unhandledRejection", record);
  process.on("uncaughtException", record);
  process.on("exit", () => {
    // An error after the last hook can't fail a test any more, so it fails the process.
    if (errors.length === 0) return;
    process.stderr.write(`${describe(errors)}\n`);
    process.exitCode ||= 1;
  });
}

function describe(errors: unknown[]): string {
  const texts = errors.map((it) =>
    it instanceof Error && it.stack || String(it)
  );
  return `These errors were never caught:\n${texts.join("\n")}`;
}
