/** Runs the SQL and the gift card of docs/fencing.md with tokens from a real server. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { readFileSync } from "node:fs";
import initSqlJs from "sql.js";

import {
  acquireLock,
  type DistributedLock,
  fencedGet,
  fencedSet,
  lockKey,
  withLock,
} from "@dreamer/utils/lock";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { definedIn } from "./page_code.ts";

const PAGE = readFileSync(
  new URL("../../../docs/fencing.md", import.meta.url),
  "utf8",
);
const statements = [...PAGE.matchAll(/^```sql\n(.*?)^```$/gms)]
  .map(([, sql]) => sql.trim());

/** Returns the page's only statement that matches `pattern`. */
function statement(pattern: RegExp): string {
  const found = statements.filter((sql) => pattern.test(sql));
  assertEquals(found.length, 1, `${pattern} in ${statements.join("\n\n")}`);
  return found[0];
}

const CREATE = statement(/^CREATE TABLE/);
/** The statement of `setBalance()`, with named parameters like the others. */
const UPDATE = /"(UPDATE .*)"/.exec(PAGE)![1]
  .replace(/\$(\d)/g, (_, n) => [":balance", ":token", ":id"][n - 1]);
const UPSERT = statement(/^INSERT.*\sON CONFLICT/s);
const READ = statement(/^UPDATE.*\sRETURNING /s);

/** The part of sql.js that we use. The package has no types. */
interface Database {
  run(sql: string, values?: Values): void;
  exec(sql: string, values?: Values): { values: unknown[][] }[];
  getRowsModified(): number;
  close(): void;
}
type Values = Record<`:${string}`, string | number>;

const sqlJs = await (initSqlJs as () => Promise<
  { Database: new () => Database }
>)();

/** Opens a database with the table that the page defines. */
function openBank() {
  const db = new sqlJs.Database();
  db.run(CREATE);
  const values = (token: number, balance?: number): Values => ({
    ":id": "ann",
    ":token": token,
    ...balance === undefined ? {} : { ":balance": balance },
  });
  return {
    /** Returns the number of rows that the write changed. */
    write(sql: string, token: number, balance: number): number {
      db.run(sql, values(token, balance));
      return db.getRowsModified();
    },
    /** Returns the balance, or undefined if the token is outdated. */
    read(token: number): unknown {
      return db.exec(READ, values(token))[0]?.values[0][0];
    },
    get row(): unknown[] | undefined {
      return db.exec("SELECT balance, fence FROM account")[0]?.values[0];
    },
    [Symbol.dispose]: () => db.close(),
  };
}

let redis: Redis;
const server = useRedis({
  setUp() {
    redis = new Redis(server.url);
  },
  tearDown: () => redis.disconnect(),
});

/** Lets one holder's lease expire, acquires the lock again, and returns both fencing tokens. */
async function stalledAndNext(key: string) {
  const stalled = await acquireLock(redis, key, { fencing: true });
  await redis.pexpire(key, 1);
  let next: DistributedLock | null = null;
  while (next === null) {
    await new Promise((done) => setTimeout(done, 5));
    next = await acquireLock(redis, key, { fencing: true, throwOnFail: false });
  }
  const [a, b] = [stalled.fencingToken!, next.fencingToken!];
  assert(a < b, `${b} was drawn after ${a}`);
  return { a, b, next };
}

test("the write of a former holder changes no row", async () => {
  for (const sql of [UPDATE, UPSERT]) {
    using bank = openBank();
    assertEquals(bank.write(UPSERT, 0, 100), 1);
    const { a, b, next } = await stalledAndNext("lock:account:ann");
    assertEquals(bank.write(sql, b, 70), 1);
    assertEquals(bank.write(sql, a, 40), 0);
    assertEquals(bank.row, [70, b]);
    // The current holder can write repeatedly with the same token.
    assertEquals(bank.write(sql, b, 60), 1);
    assertEquals(bank.row, [60, b]);
    await next.release();
  }
});

test("a former holder can't overwrite a row that the next holder inserted", async () => {
  using bank = openBank();
  const { a, b, next } = await stalledAndNext("lock:account:new");
  assertEquals(bank.write(UPDATE, b, 70), 0, "there is no such row");
  assertEquals(bank.write(UPSERT, b, 70), 1);
  assertEquals(bank.write(UPSERT, a, 40), 0);
  assertEquals(bank.row, [70, b]);
  await next.release();
});

test("a fenced read keeps former holders out from then on", async () => {
  using bank = openBank();
  bank.write(UPSERT, 0, 100);
  const { a, b, next } = await stalledAndNext("lock:account:read");
  assertEquals(bank.read(a), 100);
  assertEquals(bank.read(b), 100);
  assertEquals(bank.write(UPDATE, a, 60), 0, "between B's read and B's write");
  assertEquals(bank.read(a), undefined);
  assertEquals(bank.write(UPDATE, b, 70), 1);
  assertEquals(bank.row, [70, b]);
  await next.release();
});

test("fencedSet() stores the latest token beside the value", async () => {
  const { a, b, next } = await stalledAndNext("lock:page:7");
  assertEquals(await fencedSet(redis, "page:7", "by B", b), true);
  assertEquals(await fencedSet(redis, "page:7", "by A", a), false);
  assertEquals(await redis.get("page:7"), "by B");
  assertEquals(await redis.get("{page:7}:seen"), String(b));
  assertEquals(await fencedSet(redis, "page:7", "by B, again", b), true);
  await next.release();
});

type Spend = (on: Redis, id: string, amount: number) => Promise<boolean>;

/** Starts to spend 80 with the page's `spend()`, and pauses that call just before its write. */
async function spendUntilWrite(id: string) {
  const [paused, resumed] = [1, 2].map(() => Promise.withResolvers<void>());
  const spend = await definedIn<Spend>("fencing.md", "spend", {
    fencedGet,
    lockKey,
    withLock,
    async fencedSet(...args: Parameters<typeof fencedSet>) {
      paused.resolve();
      await resumed.promise;
      return fencedSet(...args);
    },
  });
  const spending = spend(redis, id, 80);
  await Promise.race([paused.promise, spending]);
  return () => {
    resumed.resolve();
    return spending;
  };
}

test("spend() pays once if a former holder writes between the next holder's read and write", async () => {
  await redis.set("card:fern", 100);
  const resumeA = await spendUntilWrite("fern");
  await redis.del("lock:card:fern");
  const resumeB = await spendUntilWrite("fern");
  await assertRejects(resumeA, Error, "The write was rejected");
  assertEquals(await resumeB(), true);
  assertEquals(await redis.get("card:fern"), "20");
});
