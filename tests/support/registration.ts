/** Passes tests and hooks to `node:test`, or collects them for `batch.ts`. */
import nodeTest, { after as nodeAfter, before as nodeBefore } from "node:test";
import process from "node:process";
import { pathToFileURL } from "node:url";

import {
  assertAllCaught,
  recordUncaught,
  rejectionsReported,
} from "./uncaught.ts";

/** What a test file registers. */
export interface TestFile {
  readonly before: (() => unknown)[];
  readonly tests: { name: string; timeout: number; fn(): Promise<void> }[];
  readonly skipped: { name: string; why: string }[];
  readonly after: (() => unknown)[];
}

let collected: TestFile | undefined;
let hasLastCheck = false;

/** Returns what a file registers while `load` imports it, and runs none of it. */
export async function collect(load: () => Promise<unknown>): Promise<TestFile> {
  const file = collected = { before: [], tests: [], skipped: [], after: [] };
  await load().finally(() => collected = undefined);
  return file;
}

/** Runs `fn` before the tests of the file. */
export function before(fn: () => unknown): void {
  const hook = async () => {
    recordUncaught();
    await fn();
  };
  if (collected) collected.before.push(hook);
  else nodeBefore(hook);
}

/** Runs `fn` after the tests of the file, and then fails for any error that nobody caught. */
export function after(fn: () => unknown): void {
  if (collected) return void collected.after.push(fn);
  nodeAfter(async () => {
    try {
      await fn();
      await assertAllCaught();
    } catch (error) {
      if (!("Deno" in globalThis)) throw error;
      // `deno test` ignores the error of a hook and the exit code, but not an unhandled rejection.
      process.removeAllListeners("unhandledRejection");
      process.removeAllListeners("uncaughtException");
      void Promise.reject(error);
      await rejectionsReported();
    }
  });
}

/**
 * Registers a test, and with the first one a hook that fails the file for a rejection outside its
 * tests. Programs that only import this module must not register a hook.
 */
export function register(
  name: string,
  timeout: number,
  fn: () => Promise<void>,
): void {
  if (collected) return void collected.tests.push({ name, timeout, fn });
  if (!hasLastCheck) after(() => {});
  hasLastCheck = true;
  nodeTest(name, { timeout }, () => untilLoaded().then(fn));
}

/**
 * Waits until the test file has loaded. Node starts tests during a top-level `await`, and would exit
 * after those, without the later tests or the file's error.
 */
async function untilLoaded(): Promise<void> {
  if ("Deno" in globalThis || "Bun" in globalThis) return;
  await import(pathToFileURL(process.argv[1]).href);
}

/** Registers a test that does not run. */
export function registerSkipped(name: string, why: string): void {
  if (collected) collected.skipped.push({ name, why });
  else nodeTest(name, { skip: why }, () => {});
}
