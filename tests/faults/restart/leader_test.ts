/** With `waitForServer`, a process can call `lead()` while its servers are down. */
import {
  assertEquals,
  assertFalse,
  assertMatch,
  assertRejects,
} from "@std/assert";
import { Cluster, Redis } from "ioredis";

import {
  lead,
  LockBackendError,
  type LockTarget,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { concurrently } from "../../support/concurrently.ts";
import { pgKind } from "../../support/postgres/clients.ts";
import { startSmallPostgres } from "../../support/postgres/server.ts";
import { startCluster } from "../../support/redis/cluster.ts";
import { startRedis } from "../../support/redis/server.ts";
import { after } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { recordWarnings } from "../../support/recorded_warnings.ts";

interface Setup {
  readonly servers: readonly Record<"kill" | "restart", () => Promise<void>>[];
  /** Creates a client, without waiting for its connection. */
  open(login?: typeof STRANGER): LockTarget | Promise<LockTarget>;
}

const STRANGER = { username: "nobody", password: "wrong" };
const WAITING = { ttl: 10, waitForServer: true };

const warnings = recordWarnings();
after(() => warnings[Symbol.dispose]());

function useClient<T extends Redis | Cluster>(
  closing: AsyncDisposableStack,
  client: T,
): T {
  client.on("error", () => {});
  closing.use({
    [Symbol.asyncDispose]: () => Promise.resolve(client.disconnect()),
  });
  return client;
}

const SETUPS: Record<
  string,
  (closing: AsyncDisposableStack) => Promise<Setup>
> = {
  async Redis(closing) {
    const server = closing.use(await startRedis());
    return {
      servers: [server],
      open: (login) => useClient(closing, new Redis(server.url, { ...login })),
    };
  },
  async Cluster(closing) {
    const { masters, urls } = closing.use(await startCluster());
    return {
      servers: masters,
      open: (login) =>
        useClient(
          closing,
          new Cluster([...urls], { redisOptions: { ...login } }),
        ),
    };
  },
  async quorum(closing) {
    const members = await Promise.all(
      [1, 2, 3].map(() => SETUPS.Redis(closing)),
    );
    return {
      servers: members.flatMap(({ servers }) => servers),
      open: async (login) =>
        redlock(await Promise.all(members.map(({ open }) => open(login)))),
    };
  },
  async PostgreSQL(closing) {
    const server = closing.use(await startSmallPostgres());
    return {
      servers: [server],
      async open(login) {
        const url = Object.assign(new URL(server.url), login);
        return postgres(closing.use(await pgKind.open(url.href)).client);
      },
    };
  },
};

let keys = 0;

/** Calls `lead()`, and returns once it has warned about the outage. */
async function startCandidate(on: LockTarget, signal?: AbortSignal) {
  const key = `lock:leader:${++keys}`;
  const warned = () => warnings.all.filter((it) => it.includes(`"${key}"`));
  const leading = lead(on, key, () => "led", { ...WAITING, signal });
  await Promise.race([leading, until("it warns", () => warned().length > 0)]);
  return { leading, warned };
}

concurrently(({ test }) => {
  for (const [name, start] of Object.entries(SETUPS)) {
    test(`${name}: a candidate warns once, and leads when the outage ends`, async () => {
      await using closing = new AsyncDisposableStack();
      const { servers, open } = await start(closing);
      for (const server of servers) await server.kill();
      const { leading, warned } = await startCandidate(await open());
      for (const server of servers) await server.restart();
      assertEquals(await leading, "led");
      assertEquals(warned().length, 1);
      assertMatch(warned()[0], /lead\(\) is waiting for its server/);
    });

    test(`${name}: signal and releaseAll() end the wait for the server`, async () => {
      await using closing = new AsyncDisposableStack();
      const { servers, open } = await start(closing);
      for (const server of servers) await server.kill();
      const [on, shutdown] = [await open(), new AbortController()];
      const [withSignal, without] = await Promise.all([
        startCandidate(on, shutdown.signal),
        startCandidate(on),
      ]);
      shutdown.abort();
      assertEquals(await withSignal.leading, undefined);
      await releaseAll(on, { abortAfterMs: 0 });
      assertEquals(await without.leading, undefined);
    });

    test(`${name}: a refused login rejects in spite of waitForServer`, async () => {
      await using closing = new AsyncDisposableStack();
      const on = await (await start(closing)).open(STRANGER);
      const call = () => lead(on, "k", () => {}, WAITING);
      assertFalse((await assertRejects(call, LockBackendError)).isTransient);
    });
  }
});
