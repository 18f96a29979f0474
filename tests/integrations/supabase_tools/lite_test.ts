/** The basic calls work through `@supabase/lite`, which is Supabase's own code and not our imitation. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  forgetResult,
  LockBackendError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { supabaseLocks } from "@dreamer/utils/lock/supabase";
import { KEYS, type Lite, startLite } from "../../support/supabase/lite.ts";
import { useProject } from "../../support/supabase/project.ts";
import { after, before, test } from "../../support/test.ts";

let lite: Lite;
after(() => lite[Symbol.asyncDispose]());
const { project, connect } = useProject();
before(async () => {
  // Until a table has row-level security, this API runs every request as its own user.
  await project.owner.query(
    "CREATE TABLE notes (id int); ALTER TABLE notes ENABLE ROW LEVEL SECURITY",
  );
  lite = await startLite(project.url.replace("//lock@", "//postgres@"));
});

const locks = (key = KEYS.secret_key) => supabaseLocks(connect(key, {}, lite));

test("callers take turns, with increasing fencing tokens", async () => {
  const clients = [locks(), locks(), locks()];
  const tokens: number[] = [];
  let isInside = false;
  await Promise.all(clients.map((on) =>
    withLock(on, "turns", async (lock) => {
      assert(!isInside, "two holders");
      isInside = true;
      await lock.extend();
      tokens.push(lock.fencingToken!);
      isInside = false;
    }, { waitMs: 60_000, fencing: true })
  ));
  assert(tokens[0] < tokens[1] && tokens[1] < tokens[2], `${tokens}`);
});

test("permits and several keys exclude other callers", async () => {
  const on = locks();
  const attempt = async (key: string | string[], permits?: number) =>
    await acquireLock(on, key, { permits, throwOnFail: false }) !== null;
  const permits = [1, 2, 3].map(() => attempt("permits", 2));
  assertEquals((await Promise.all(permits)).filter(Boolean).length, 2);
  assertEquals([await attempt(["a", "b"]), await attempt("b")], [true, false]);
  await releaseAll(on, { force: true });
});

test("work runs once, until its result is forgotten", async () => {
  let runs = 0;
  const event = { caller: "webhook", key: "evt_1", waitMs: 60_000 };
  const handle = () => runIdempotent(locks(), () => ++runs, event);
  assertEquals(await Promise.all([handle(), handle(), handle()]), [1, 1, 1]);
  const run = () => once(locks(), "job", () => ++runs, { keep: 600 });
  assertEquals([await run(), await run()], [2, 2]);
  assertEquals(await forgetResult(locks(), "job"), true);
  assertEquals(await run(), 3);
});

test("the secret key passes the check, and the publishable key is refused", async () => {
  assertEquals((await checkSetup(locks())).isSafe, true);
  await assertRejects(
    () => acquireLock(locks(KEYS.publishable_key), "visited"),
    LockBackendError,
    "service_role key",
  );
});
