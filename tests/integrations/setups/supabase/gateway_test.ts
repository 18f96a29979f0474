/** A request that is lost, repeated, late or cached gives no second holder and no second run. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  forceRelease,
  forgetResult,
  inspectLock,
  LockBackendError,
  LockLostError,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { supabaseLocks } from "@dreamer/utils/lock/supabase";
import { Lock } from "@dreamer/utils/lock/upstash";
import { expireOnPostgres } from "../../../api/contracts/stores.ts";
import type { Gateway, Reply } from "../../../support/supabase/data_api.ts";
import { useProject } from "../../../support/supabase/project.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const { project, connect } = useProject();
const locks = () => supabaseLocks(connect());

/** What a client can get instead of the reply to a request that has committed. */
const FAILURES: Record<string, Reply | "cut"> = {
  "a broken connection": "cut",
  "a 502": [502, "<html>"],
  "a 503 of PostgREST": [
    503,
    '{"code": "PGRST001", "message": "No connection"}',
  ],
  "half a reply": [200, '"{'],
};

/** Returns a gateway that replies to the first `operation` with `failure`, after its commit. */
function losing(operation: string, failure: Reply | "cut"): Gateway {
  let isFirst = true;
  return async (name, forward) => {
    const reply = await forward();
    if (name !== operation || !isFirst) return reply;
    isFirst = false;
    return failure;
  };
}

/** Runs `call`, and returns a function that sends a copy of its last `operation`. */
async function copyOf(operation: string, call: () => Promise<unknown>) {
  let sendCopy!: () => Promise<Reply>;
  using _ = project.api.behind((name, forward) => {
    if (name === operation) sendCopy = forward;
    return forward();
  });
  await call();
  return async () => assertEquals((await sendCopy())[0], 200);
}

/** Returns a backend whose `fetch()` caches responses under the key that `keyOf` makes of a body. */
function caching(keyOf: (body: string) => string) {
  const cache = new Map<string, Promise<Response>>();
  const cached: typeof fetch = async (url, init) => {
    const key = keyOf(String(init?.body));
    if (!cache.has(key)) cache.set(key, fetch(url, init));
    return (await cache.get(key)!).clone();
  };
  return supabaseLocks(connect("service-key", { global: { fetch: cached } }));
}

for (const [what, failure] of Object.entries(FAILURES)) {
  const lost = (name: string) => project.api.behind(losing(name, failure));

  test(`${what} after a grant: the call fails, and the key becomes free`, async () => {
    using _ = lost("acquire");
    const key = `lost grant ${what}`;
    const on = locks();
    const error = await assertRejects(
      () => acquireLock(on, key, { ttl: 600 }),
      LockBackendError,
    );
    assert(error.isTransient);
    await on.waitForDiscards?.();
    assertEquals((await inspectLock(on, key)).held, false);
  });

  for (const name of ["read_result", "acquire", "keep_result", "release"]) {
    test(`${what} after ${name}: a new client pays once`, async () => {
      using _ = lost(name);
      let payments = 0;
      const options = { caller: name, key: `${what}`, waitMs: 60_000 };
      const pay = () => runIdempotent(locks(), () => ++payments, options);
      assertEquals([await pay(), await pay()], [1, 1]);
    }, { allowTimers: "a failed release is repeated in the background" });
  }
}

/** What PostgREST replies, without running the request, if its clock lags behind the gateway's. */
const TOO_NEW: Reply = [
  401,
  '{"code": "PGRST303", "message": "JWT issued at future"}',
];

for (const name of ["read_result", "acquire", "keep_result"]) {
  test(`a token that is too new for ${name}: a call without a wait pays once`, async () => {
    let count = 0;
    using _ = project.api.behind((operation, forward) =>
      operation === name && ++count === 1 ? Promise.resolve(TOO_NEW) : forward()
    );
    let payments = 0;
    const options = { caller: name, key: "too new", waitMs: 0 };
    const pay = () => runIdempotent(locks(), () => ++payments, options);
    assertEquals([await pay(), await pay()], [1, 1]);
    assert(count > 1);
  });
}

test("a custom owner's request isn't repeated, because it could outlive its call and free the next hold", async () => {
  const lock = new DistributedLock(locks(), "reused", "worker-1", 600);
  const refuseOnce = (name: string) => {
    let count = 0;
    return project.api.behind((operation, forward) =>
      operation === name && ++count === 1 ? Promise.resolve(TOO_NEW) : forward()
    );
  };
  {
    using _ = refuseOnce("rename");
    await assertRejects(() => lock.acquire(), LockBackendError, "is behind");
  }
  await until("it is acquired", () => lock.acquire());
  using _ = refuseOnce("release");
  await assertRejects(() => lock.release(), LockBackendError, "is behind");
  await until(
    "the clean-up has released the lock",
    async () => !(await inspectLock(locks(), "reused")).held,
  );
});

test("a clock that stays behind ends even a wait without a limit", async () => {
  using _ = project.api.behind(() => Promise.resolve(TOO_NEW));
  const error = await assertRejects(
    () => once(locks(), "behind", () => 1, { keep: 0, waitMs: Infinity }),
    LockBackendError,
    "the API's clock is behind",
  );
  assertEquals(error.isTransient, false);
});

test("behind a gateway that sends each request twice, work runs once", async () => {
  using _ = project.api.behind((_, forward) => forward().then(forward));
  let runs = 0;
  const run = () => once(locks(), "twice", () => ++runs, { keep: 60 });
  // The second release finds no lock, and we can't tell that from a loss.
  await assertRejects(run, LockLostError);
  assertEquals(await run(), 1);
  const pay = () =>
    runIdempotent(locks(), () => ++runs, { caller: "twice", key: "1" });
  assertEquals([await pay(), await pay()], [2, 2]);
});

test("a release reveals that the lock was released by force", async () => {
  const pool = postgres(project.owner.client);
  await assertRejects(
    () => withLock(locks(), "forced", () => forceRelease(pool, "forced")),
    LockLostError,
  );
});

test("the late copy of an attempt doesn't revive a lock that another caller had", async () => {
  let lock!: DistributedLock;
  const sendCopy = await copyOf("acquire", async () => {
    lock = await acquireLock(locks(), "late", { ttl: 600 });
  });
  await expireOnPostgres(project.owner, "late");
  await withLock(locks(), "late", () => {});
  await sendCopy();
  // The holder's machine was suspended meanwhile, which only its wall clock shows.
  const { now } = Date;
  Date.now = () => now() + 601_000;
  try {
    await assertRejects(
      () => project.owner.transaction((tx) => guard(tx, lock)),
      LockLostError,
    );
  } finally {
    Date.now = now;
  }
});

test("the late copy of an attempt doesn't revive a lock that was released by force", async () => {
  let lock!: DistributedLock;
  const sendCopy = await copyOf("acquire", async () => {
    lock = await acquireLock(locks(), "revoked", { ttl: 600 });
  });
  await forceRelease(locks(), "revoked");
  await withLock(locks(), "revoked", () => {});
  await sendCopy();
  await assertRejects(
    () => project.owner.transaction((tx) => guard(tx, lock)),
    LockLostError,
  );
});

test("late copies of a finished call neither lock its key nor replace the next result", async () => {
  let runs = 0;
  const run = () => once(locks(), "replaced", () => ++runs, { keep: 600 });
  const copies: (() => Promise<Reply>)[] = [];
  {
    using _ = project.api.behind((name, forward) => {
      if (name !== "release") copies.push(forward);
      return forward();
    });
    await run();
  }
  await forgetResult(locks(), "replaced");
  assertEquals(await run(), 2);
  for (const sendCopy of copies) await sendCopy();
  assertEquals((await inspectLock(locks(), "replaced")).held, false);
  assertEquals(await run(), 2);
});

test("the late copy of forgetResult() keeps the next run's result", async () => {
  let runs = 0;
  const run = () => once(locks(), "forgotten", () => ++runs, { keep: 600 });
  await run();
  const sendCopy = await copyOf("forget_result", async () => {
    assertEquals(await forgetResult(locks(), "forgotten"), true);
  });
  assertEquals(await run(), 2);
  await sendCopy();
  assertEquals(await run(), 2);
});

test("forgetResult() works in each copy of a snapshot, although their UUIDs are the same", async () => {
  let runs = 0;
  const run = () => once(locks(), "restored", () => ++runs, { keep: 600 });
  const { randomUUID } = crypto;
  const uuid = crypto.randomUUID();
  crypto.randomUUID = () => uuid;
  try {
    for (const nth of [1, 2]) {
      assertEquals(await run(), nth);
      assertEquals(await forgetResult(locks(), "restored"), true);
    }
  } finally {
    crypto.randomUUID = randomUUID;
  }
});

test("the late copy of a negative extension doesn't shorten the lease again", async () => {
  const lock = new Lock({ id: "shortened", redis: locks(), lease: 1_000_000 });
  assert(await lock.acquire());
  const sendCopy = await copyOf("prolong", () => lock.extend(-400_000));
  await sendCopy();
  const { remainingMs } = await inspectLock(locks(), "shortened");
  assert(remainingMs! > 200_000 && remainingMs! <= 600_000, `${remainingMs}`);
  assert(await lock.release());
});

test("a cache that looks at the body never has a reply", async () => {
  const on = caching((body) => body);
  let runs = 0;
  const run = () => once(on, "cached", () => ++runs, { keep: 600 });
  assertEquals([await run(), await run(), await run()], [1, 1, 1]);
});

test("a cached reply to another request grants nothing", async () => {
  const on = caching((body) =>
    JSON.parse(body).operation === "acquire" ? "any attempt" : body
  );
  await using _ = await acquireLock(on, "granted before");
  await assertRejects(
    () => acquireLock(on, "granted before"),
    LockBackendError,
    "fetch() that caches",
  );
  await on.waitForDiscards?.();
});

test("a server that prefers to roll back keeps a grant", async () => {
  project.api.prefersRollback = true;
  try {
    await using _ = await acquireLock(locks(), "committed");
    const options = { throwOnFail: false };
    assertEquals(await acquireLock(locks(), "committed", options), null);
  } finally {
    project.api.prefersRollback = false;
  }
});
