/** Telemetry exports no secret, creates few time series, and never harms a lock. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertThrows,
} from "@std/assert";
import * as otel from "@opentelemetry/api";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  lockKey,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { idempotent } from "@dreamer/utils/lock/http";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { memory } from "@dreamer/utils/lock/memory";
import { instrumentLocks } from "@dreamer/utils/lock/otel";
import { useBackends } from "../../../support/backends.ts";
import { countAlive } from "../../../support/garbage.ts";
import { lockOf, post } from "../../../support/idempotent.ts";
import { spawnScript } from "../../../support/processes/process.ts";
import { recordWarnings } from "../../../support/recorded_warnings.ts";
import { openTelemetry } from "../../../support/telemetry.ts";
import { test } from "../../../support/test.ts";

const { onEachBackend } = useBackends();
const KEY = "lock:order:7";
const SHOW_KEYS = { nameOf: (key: string) => key, keyOf: (key: string) => key };

/** Returns everything that an exporter would send, as text. */
async function exported(
  spans: ReturnType<typeof openTelemetry>,
): Promise<string> {
  const parts = spans.started.map((
    it,
  ) => [it.name, it.attributes, it.status, it.events, it.links]);
  assert(parts.length > 0);
  return JSON.stringify([parts, await spans.collect()]);
}

onEachBackend(
  "by default, no key, owner, label, result or message is exported",
  async (here, there, id) => {
    using spans = openTelemetry();
    const key = lockKey("login", "secret", id);
    const options = { label: "secret", errorMessage: "secret" };
    let owner = "";
    await assertRejects(() =>
      withLock(here, key, async (lock) => {
        owner = lock.owner;
        await assertRejects(() => acquireLock(there, key, options));
        await forceRelease(there, key);
      }, options)
    );
    await assertRejects(() =>
      once(here, key, () => Promise.reject(new Error("secret")), { keep: 0 })
    );
    await once(here, key, () => "secret", { keep: 0 });
    const text = await exported(spans);
    assertFalse(
      text.includes("secret") || text.includes(owner.slice(0, 16)),
      text,
    );
  },
);

onEachBackend(
  "the key of idempotent work is hidden, whatever the options say",
  async (here, _, id) => {
    using spans = openTelemetry(SHOW_KEYS);
    const key = `secret-${id}`;
    const handle = idempotent(here, () => new Response("secret"), {
      caller: () => "secret",
    });
    for (const payload of ["secret", "secret", "another secret"]) {
      await runIdempotent(here, () => "secret", { caller: "ann", key, payload })
        .catch(() => {});
      await handle(post(key, { body: payload }));
    }
    await withLock(here, ["a", lockOf(key)], () => {});
    const text = await exported(spans);
    assertFalse(/secret|lock:idempotency/.test(text), text);
    assert(spans.started.every(({ name }) => name.endsWith(" idempotency")));
  },
);

test("only a prefix of lockKey() without digits or an address becomes a name", async () => {
  using spans = openTelemetry();
  const keys = [
    "lock:Pay_out-eu:7",
    "user:ann:cart",
    "lock:ann@example.com:cart",
    "lock:a7:b",
    "lock:ann",
    "my:lock:ann:7",
  ];
  for (const key of keys) await withLock(memory(), key, () => {});
  const [first, ...others] = spans.named("hold");
  assertEquals(
    [first.name, first.attributes],
    ["lock.hold Pay_out-eu", {
      "lock.name": "Pay_out-eu",
      "lock.outcome": "released",
    }],
  );
  for (const { name, attributes } of others) {
    assertEquals(
      [name, attributes],
      ["lock.hold", {
        "lock.outcome": "released",
      }],
    );
  }
});

test("only the first 100 names are used", async () => {
  using spans = openTelemetry({ nameOf: (key) => key });
  const on = memory();
  for (let i = 0; i < 102; i++) await withLock(on, `k${i % 101}`, () => {});
  const names = spans.named("hold").slice(-3).map(({ name }) => name);
  assertEquals(names, ["lock.hold k99", "lock.hold", "lock.hold k0"]);
});

test("keyOf shows up to 16 keys, apart from those that it hides", async () => {
  using spans = openTelemetry({
    keyOf: (key) => key === "b" ? undefined : key.toUpperCase(),
  });
  await withLock(memory(), [..."abcdefghijklmnopqrstuvwxyz"], () => {});
  assertEquals(
    spans.named("hold")[0].attributes["lock.key"],
    [..."ACDEFGHIJKLMNOP"].join(","),
  );
});

test("a wrong argument gets an error that names it", () => {
  for (
    const api of [
      undefined,
      "otel",
      otel.trace,
      { ...otel, metrics: undefined },
      { ...otel, trace: undefined },
      { ...otel, context: undefined },
    ]
  ) {
    assertThrows(
      () => instrumentLocks(api as never),
      TypeError,
      "api must be the module @opentelemetry/api",
    );
  }
  const mistakes = [
    [{ nameOf: "order" }, "nameOf"],
    [{ keyOf: true }, "keyOf"],
    [{ keyof: String }, "keyof"],
    [String, "options"],
  ] as const;
  for (const [options, name] of mistakes) {
    assertThrows(
      () => instrumentLocks(otel, options as never),
      TypeError,
      name,
    );
  }
});

test("a broken tracer doesn't harm a lock", async () => {
  const fail = () => {
    throw new Error("broken on purpose");
  };
  using _warnings = recordWarnings();
  using spans = openTelemetry();
  const { api } = spans;
  const failing = new Proxy(
    {},
    { get: (_, name) => name === "then" ? undefined : fail },
  );
  const giving = (span: unknown) => ({
    trace: {
      ...api.trace,
      getTracerProvider: () => ({
        getTracer: () => ({ startSpan: () => span }),
      }),
    },
  });
  const entering = (enter: (run: () => void) => void) => ({
    context: {
      ...api.context,
      with: (_: unknown, run: () => void) => enter(run),
    },
  });
  const faults = [
    { trace: failing, context: failing, metrics: failing },
    { trace: failing },
    ...[failing, undefined, null, 7].map(giving),
    ...[fail, () => {}, (run: () => void) => [run(), run(), fail()]].map(
      entering,
    ),
  ];
  for (const fault of faults) {
    const options = {
      nameOf: fail,
      keyOf: () => Promise.reject(new Error("broken")) as never,
    };
    using _ = {
      [Symbol.dispose]: instrumentLocks({ ...api, ...fault }, options),
    };
    const on = memory();
    let runs = 0;
    const call = () => withLock(on, KEY, () => ++runs, { waitMs: 10_000 });
    assertEquals(await Promise.all([call(), call()]), [1, 2]);
    const throwing = () => (runs++, fail());
    await assertRejects(() => withLock(on, KEY, throwing), Error, "on purpose");
    assertEquals(await once(on, KEY, () => ++runs, { keep: 0 }), 4);
    assertEquals((await inspectLock(on, KEY)).held, false);
  }
});

test("a span ends although the metrics are broken", async () => {
  using _warnings = recordWarnings();
  using spans = openTelemetry();
  using _ = {
    [Symbol.dispose]: instrumentLocks({ ...spans.api, metrics: {} }),
  };
  await withLock(memory(), KEY, () => {});
  assertEquals(spans.outcomes(""), ["acquired", "released"]);
});

test("no span is kept after its lock is released", async () => {
  using spans = openTelemetry();
  const on = memory();
  for (let i = 0; i < 100; i++) await withLock(on, `k${i}`, () => {});
  const refs = spans.started.splice(0).map((span) => new WeakRef(span));
  assert(await countAlive(refs) < 10);
  // The backend has to outlive the count, because what leaks would go with it.
  assertEquals((await inspectLock(on, "k0")).held, false);
});

test("a broken tracer gets one warning", async () => {
  // Each process warns only once, so this needs a new one.
  await using script = spawnScript(
    new URL("../../../support/programs/broken_tracer.ts", import.meta.url),
  );
  const { warnings } = await script.next();
  assertEquals(warnings, [
    "@dreamer/utils: locks work, but their telemetry has failed. broken on purpose",
  ]);
});
