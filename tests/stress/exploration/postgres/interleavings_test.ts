/**
 * Runs pairs of the library's functions in PostgreSQL. The first call stops before each of its
 * statements in turn, and before its commit, while the second runs as far as it can. Random
 * schedules rarely hit a gap between two statements, because it lasts only microseconds.
 */
import { assert, assertEquals } from "@std/assert";
import pg from "pg";

import { SETUP } from "@dreamer/utils/lock/postgres";
import { mayShare } from "../../../support/postgres/audit.ts";
import {
  addPauses,
  GATE,
  isWaiting,
  REPORTS_WAITS,
} from "../../../support/postgres/pauses.ts";
import { usePostgres } from "../../../support/servers.ts";
import { test } from "../../../support/test.ts";

/** A state is made at `START`, which is long enough before `NOW` for a sweep. */
const [START, NOW, LEASE_END] = [1, 100_000, 101_000];

interface Call {
  readonly name: string;
  readonly owner: string;
  readonly sql: string;
}

function call(name: string, owner: string, argument: object): Call {
  const sql = `SELECT dreamer_lock.${name}('${
    JSON.stringify(argument)
  }') AS reply`;
  return { name, owner, sql };
}

const request = (owner: string, more = {}) => ({
  key: "k",
  owner,
  ttlMs: 1e6,
  fencing: false,
  seq: 1,
  ...more,
});
const acquire = (owner: string, more = {}) =>
  call("acquire", owner, request(owner, more));
const hold = (owner: string) => acquire(owner, { ttlMs: LEASE_END - START });
const acquireAll = (owner: string, keys: string[]) =>
  call("acquire_all", owner, keys.map((key) => request(owner, { key })));
const enqueue = (owner: string, more = {}) =>
  call("enqueue", owner, [request(owner, more)]);
const extend = (owner: string) =>
  call("extend", owner, { claims: [request(owner)] });
const release = (owner: string) => call("release", owner, request(owner));
const withdraw = (owner: string) =>
  call("withdraw", owner, request(owner, { seq: 2 }));
const force = (owner: string) =>
  call("force_release", owner, { key: "k", owners: [owner] });
const sweep = call("sweep", "", {});
const guard = (owner: string): Call => ({
  name: "guard",
  owner,
  sql: `SELECT dreamer_lock.guard('k', '${owner}')::text AS reply`,
});

const [PERMIT_1, PERMIT_2] = ["1", "2"].map((digit) =>
  `${digit.repeat(32)}@&2`
);
const FOR_A_FREE_LOCK = [
  acquire("a"),
  acquireAll("b", ["k", "m"]),
  acquireAll("c", ["m", "k"]),
  withdraw("a"),
  sweep,
];
const FOR_A_HOLDER = [
  extend("h"),
  release("h"),
  force("h"),
  guard("h"),
  enqueue("a"),
  sweep,
];

interface Scenario {
  /** The calls that lead to the starting state. */
  readonly state: readonly Call[];
  /** The calls of which each pair runs. */
  readonly calls: readonly Call[];
  /** Whether the lease ends while the first call is stopped. */
  readonly leaseEnds?: boolean;
}

const SCENARIOS: Record<string, Scenario> = {
  "a key without a row": { state: [], calls: FOR_A_FREE_LOCK },
  "a free lock": { state: [hold("h"), release("h")], calls: FOR_A_FREE_LOCK },
  "a held lock": { state: [hold("h")], calls: FOR_A_HOLDER },
  "a lease that ends": {
    state: [hold("h")],
    calls: FOR_A_HOLDER,
    leaseEnds: true,
  },
  "a lock with a waiter": {
    state: [hold("h"), enqueue("w")],
    calls: [release("h"), enqueue("w", { ticket: 1_000 }), withdraw("w")],
  },
  "permits": {
    state: [hold(PERMIT_1)],
    calls: [extend(PERMIT_1), release(PERMIT_1), acquire(PERMIT_2)],
  },
};

let driver: pg.Client, first: pg.Client, second: pg.Client;
const server = usePostgres({
  hasOneDatabase: true,
  settings: REPORTS_WAITS,
  async setUp() {
    [driver, first, second] = ["driver", "paused", "other"].map((name) =>
      new pg.Client({ connectionString: server.url, application_name: name })
    );
    for (const client of [driver, first, second]) await client.connect();
    await driver.query(SETUP);
    await addPauses(driver);
  },
  tearDown: () => Promise.all([driver, first, second].map((it) => it.end())),
});

/** Returns the reply or the SQLSTATE. A guarded transaction stays open. */
async function send(client: pg.Client, { name, sql }: Call): Promise<string> {
  if (name === "guard") await client.query("BEGIN");
  return await client.query(`${sql}, public.pause()`).then(
    ({ rows }: pg.QueryResult) => rows[0].reply,
    (error: { code: string }) => `error ${error.code}`,
  );
}

/** Stops the first call at its pause number `stop`. Returns undefined if it has fewer pauses. */
async function run(
  { state, leaseEnds }: Scenario,
  calls: Call[],
  stop: number,
): Promise<string[] | undefined> {
  const steps = state.map(({ sql }) => sql).join(";");
  await driver.query(
    `DELETE FROM dreamer_lock.locks; DELETE FROM dreamer_lock.queue; DELETE FROM dreamer_lock.withdrawn;
    UPDATE dreamer_lock.swept SET at = 0; SELECT setval('clock', ${START}); ${steps};
    SELECT setval('clock', ${NOW}), setval('countdown', ${-stop}), pg_advisory_lock(${GATE})`,
  );
  const replies = [send(first, calls[0])];
  const hasStopped = await isWaiting(first, replies[0]);
  if (leaseEnds) await driver.query(`SELECT setval('clock', ${LEASE_END})`);
  replies.push(send(second, calls[1]));
  await isWaiting(second, replies[1]);
  await driver.query(`SELECT pg_advisory_unlock(${GATE})`);
  const faults = await faultsAfter(calls, await Promise.all(replies));
  if (calls[0].name === "guard") await first.query("ROLLBACK");
  if (calls[1].name === "guard") await second.query("ROLLBACK");
  return hasStopped ? faults : undefined;
}

async function faultsAfter(
  calls: Call[],
  replies: string[],
): Promise<string[]> {
  const { rows } = await driver.query(
    `SELECT holders, waiting, ARRAY(SELECT owner FROM dreamer_lock.queue WHERE id = 'k') AS queue
    FROM dreamer_lock.locks WHERE id = 'k'`,
  );
  const { holders = {}, waiting = 0, queue = [] } = rows[0] ?? {};
  const isLive = (owner: string) => holders[owner]?.[1] > LEASE_END;
  const ended = calls.filter(({ name }) => /release|withdraw/.test(name))
    .map(({ owner }) => owner);
  const faults = [
    rows.length > 1 && "the key has two rows",
    !mayShare(Object.keys(holders)) && "the lock has too many holders",
    waiting !== queue.length && "the number of waiters is wrong",
    waiting > 0 && Object.keys(holders).length === 0 &&
    "the lock is free, but has waiters",
  ];
  calls.forEach(({ name, owner }, i) => {
    const reply = replies[i];
    const isGranted = name === "extend"
      ? reply.includes("done")
      : reply.includes('"granted": true');
    faults.push(
      reply.startsWith("error") && reply !== "error LOCK4" &&
        `${name} failed with ${reply}`,
      isGranted && !ended.includes(owner) && !isLive(owner) &&
        `the lease from ${name} is lost`,
      name === "guard" && reply === "true" && !(owner in holders) &&
        "a guarded holder was removed",
      name === "withdraw" && (isLive(owner) || queue.includes(owner)) &&
        "a withdrawn request survived",
    );
  });
  return faults.filter((fault) => fault !== false);
}

async function tryEachPause(scenario: Scenario, one: Call, other: Call) {
  for (let stop = 1;; stop++) {
    const faults = await run(scenario, [one, other], stop);
    if (faults === undefined) {
      return assert(stop > 2, `addPauses() missed ${one.name}`);
    }
    const schedule = `${one.sql} stopped at pause ${stop} for ${other.sql}`;
    assertEquals(faults, [], `${schedule}: ${faults}`);
  }
}

for (const [name, scenario] of Object.entries(SCENARIOS)) {
  test(
    `two calls keep the guarantees wherever one interrupts the other: ${name}`,
    async () => {
      for (const one of scenario.calls) {
        for (const other of scenario.calls) {
          await tryEachPause(scenario, one, other);
        }
      }
    },
    { timeoutMs: 120_000 },
  );
}
