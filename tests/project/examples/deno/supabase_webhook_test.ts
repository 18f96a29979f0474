/** Runs the Edge Function under plain Deno, against our imitation of a Supabase project. */
import { assertEquals } from "@std/assert";
import { createHmac } from "node:crypto";

import { freePort } from "../../../support/network/ports.ts";
import { spawnScript } from "../../../support/processes/process.ts";
import { useProject } from "../../../support/supabase/project.ts";
import { before, test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { request } from "../programs.ts";

const SECRET = "shared with the sender";
const { project } = useProject();

before(async () => {
  // This table has no unique column, so that only the lock prevents a second credit.
  await project.owner.query(
    `CREATE TABLE credits (event text, cents int CHECK (cents > 0));
    CREATE FUNCTION add_credits(event text, account text, cents text) RETURNS text
    LANGUAGE sql SECURITY DEFINER
    AS 'INSERT INTO public.credits VALUES (event, cents::int) RETURNING event'`,
  );
  await project.api.reload();
});

const SECRET_KEY = { SUPABASE_SECRET_KEYS: '{"default": "service-key"}' };
const LEGACY_KEY = { SUPABASE_SERVICE_ROLE_KEY: "service-key" };

async function startInstance(key: Record<string, string>) {
  const file = new URL("../edge_runtime.ts", import.meta.url);
  const address = `127.0.0.1:${await freePort()}`;
  const script = spawnScript(file, [], {
    DENO_SERVE_ADDRESS: `tcp:${address}`,
    SUPABASE_URL: project.api.url,
    WEBHOOK_SECRET: SECRET,
    ...key,
  });
  const url = `http://${address}`;
  await script.next("ready");
  return {
    async deliver(id: string, cents: number, secret = SECRET) {
      const body = JSON.stringify({ id, account: "ann", cents });
      const signature = createHmac("sha256", secret).update(body).digest("hex");
      const headers = { "X-Signature": signature };
      return (await request(url, { method: "POST", headers, body })).status;
    },
    [Symbol.asyncDispose]: () => script[Symbol.asyncDispose](),
  };
}

const creditsOf = (event: string) =>
  project.owner.query(`SELECT cents FROM credits WHERE event = '${event}'`);

test("duplicates that reach two instances together credit the account once", async () => {
  await using first = await startInstance(SECRET_KEY);
  await using second = await startInstance(LEGACY_KEY);
  const { api } = project;
  // Hold back the credit until the other instance waits for the lock.
  using _ = api.behind(async (operation, forward) => {
    if (operation === "add_credits") {
      await until(
        "a duplicate waits",
        () => api.operations.includes("enqueue"),
      );
    }
    return await forward();
  });
  const statuses = await Promise.all(
    [first, second, first, second].map((it) => it.deliver("together", 30)),
  );
  statuses.push(await first.deliver("together", 30));
  assertEquals(await creditsOf("together"), [{ cents: 30 }]);
  assertEquals(statuses, [200, 200, 200, 200, 200]);
});

test("neither a forged event nor a failed credit counts as done", async () => {
  await using instance = await startInstance(SECRET_KEY);
  assertEquals(await instance.deliver("failing", 30, "guessed"), 401);
  assertEquals(await instance.deliver("failing", -1), 500);
  assertEquals(await instance.deliver("failing", 40), 200);
  assertEquals(await creditsOf("failing"), [{ cents: 40 }]);
});
