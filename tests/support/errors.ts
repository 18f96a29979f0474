/** Helpers for tests that provoke errors. */
import {
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertNotMatch,
} from "@std/assert";
import { inspect } from "node:util";

import { LockBackendError } from "@dreamer/utils/lock";

/** Lets a test pass a value that the compiler would reject. */
export const wrong = (value: unknown) => value as never;

/** A callback that must not run. */
export const neverCalled = () => {
  throw new Error("A callback that must not run was called");
};

/** Returns the error that `fn` throws or rejects with. */
export async function caught(fn: () => unknown): Promise<Error> {
  let result: unknown;
  try {
    result = await fn();
  } catch (error) {
    assertInstanceOf(error, Error);
    return error;
  }
  throw new Error(`Expected an error, but the call returned ${result}`);
}

/**
 * Fails if the error or its cause shows a URL, the password "s3cret" or an owner, which is either
 * generated or "an owner". The error itself must not show any of `details` either. Its cause may,
 * because a client names the host that it can't reach.
 */
export function assertNoSecrets(error: Error, ...details: string[]): void {
  for (const text of [error.message, String(error), JSON.stringify(error)]) {
    assertNotMatch(text, /rediss?:|postgres:|s3cret|[0-9a-f]{32}/);
    for (const detail of details) assertFalse(text.includes(detail), text);
  }
  const all = inspect(error, {
    depth: 99,
    showHidden: true,
    maxStringLength: null,
  });
  assertNotMatch(
    // Redis names a script that fails by its hash.
    all.replace(/(?<=script: |f_)[0-9a-f]{40}\b/g, ""),
    /(rediss?|postgres):\/\/|s3cret|an owner\b|[0-9a-f]{32}/,
  );
}

/** Fails unless the error reports a server failure, with its cause and without secrets. */
export function assertBackendError(
  error: Error,
  key: string,
  reply: string | undefined,
  ...details: string[]
): asserts error is LockBackendError {
  assertInstanceOf(error, LockBackendError, String(error));
  assertEquals(
    [error.code, error.key, error.name, error.reply],
    ["LOCK_BACKEND", key, "LockBackendError", reply],
  );
  assertInstanceOf(error.cause, Error);
  assertNoSecrets(error, ...details);
}
