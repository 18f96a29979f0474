/** Records the rejections and exceptions that nobody catches, so that a test can fail for them. */
import process from "node:process";
import { setImmediate } from "node:timers";

// The list is on globalThis, because Bun can load this module again for each file of one process.
const SLOT = Symbol.for("dreamer.tests.uncaught");
const globals = globalThis as unknown as { [SLOT]?: unknown[] };

/** The errors that no test has reported yet. */
export const uncaught: unknown[] = globals[SLOT] ??= listen();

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

function listen(): unknown[] {
  const errors: unknown[] = [];
  const record = (reason: unknown) => void errors.push(reason);
  process.on("unhandledRejection", record);
  process.on("uncaughtException", record);
  process.on("exit", () => {
    // An error after the last hook can't fail a test any more, so it fails the process.
    if (errors.length === 0) return;
    process.stderr.write(`${describe(errors)}\n`);
    process.exitCode ||= 1;
  });
  return errors;
}

function describe(errors: unknown[]): string {
  const texts = errors.map((it) =>
    it instanceof Error && it.stack || String(it)
  );
  return `These errors were never caught:\n${texts.join("\n")}`;
}
