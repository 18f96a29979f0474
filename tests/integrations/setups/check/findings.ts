/** Asserts on the result of `checkSetup()`, and opens clients with the recommended settings. */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";
import { readFileSync } from "node:fs";
import pg from "pg";

import type { LockTarget } from "@dreamer/utils/lock";
import { checkSetup, type Finding } from "@dreamer/utils/lock/check";
import { majorVersion } from "../../../support/redis/server.ts";

type Level = Finding["level"];

const LEVELS = ["danger", "warning", "unknown", "ok"];
const PAGE = readFileSync(
  new URL("../../../../docs/check.md", import.meta.url),
);

/** A password that no finding may contain. */
export const SECRET = "hunter2";

/** The level for a user with all permissions. Before Redis 7, a script can't ask about SET. */
export const PERMITTED: Level = majorVersion() < 7 ? "unknown" : "ok";

/**
 * Asserts the worst level of each code in `expected`, and the rules that every result follows.
 *
 * @returns The worst finding of each code.
 */
export async function assertLevels(
  on: LockTarget,
  expected: Record<string, Level | undefined>,
): Promise<Record<string, Finding>> {
  const { isSafe, findings } = await checkSetup(on);
  const text = JSON.stringify(findings, null, 1);
  assert(!new RegExp(`${SECRET}|127\\.0|://|undefined|NaN`).test(text), text);
  const ranks = findings.map(({ level }) => LEVELS.indexOf(level));
  assertEquals(ranks, [...ranks].sort());
  assertEquals(isSafe, findings[0].level !== "danger");
  const worst: Record<string, Finding> = {};
  for (const finding of findings) {
    assert(PAGE.includes(`| \`${finding.code}\``), finding.code);
    assertEquals(finding.remedy === "", finding.level === "ok");
    worst[finding.code] ??= finding;
  }
  for (const [code, level] of Object.entries(expected)) {
    assertEquals(worst[code]?.level, level, `${code} in ${text}`);
  }
  return worst;
}

/** Expects the same level for all `codes`. */
export function all(level: Level, ...codes: string[]): Record<string, Level> {
  return Object.fromEntries(codes.map((code) => [code, level]));
}

/** Opens an ioredis client with the recommended settings, apart from `options`. */
export function openRedis({ url }: { url: string }, options: object = {}) {
  const client = new Redis(url, {
    socketTimeout: 5_000,
    reconnectOnError: ({ message }) =>
      /\b(READONLY|LOADING|MASTERDOWN) /.test(message) && 2,
    ...options,
  }).on("error", () => {});
  const close = () => Promise.resolve(client.disconnect());
  return Object.assign(client, { [Symbol.asyncDispose]: close });
}

/** Opens a pool with the recommended settings, but with timeouts that suit a busy machine. */
export function openPool(
  { url }: { url: string },
  role = "lock",
  options: object = {},
) {
  const pool = new pg.Pool({
    connectionString: url.replace("lock@", `${role}:${SECRET}@`),
    max: 3,
    idleTimeoutMillis: 0,
    query_timeout: 30_000,
    connectionTimeoutMillis: 30_000,
    ...options,
  });
  pool.on("error", () => {});
  const close = () => pool.on("error", () => {}).end();
  return Object.assign(pool, { [Symbol.asyncDispose]: close });
}
