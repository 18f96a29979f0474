/** Measures what many stored responses cost locks, requests, listings and the server's memory. */
import {
  type FilledServer,
  MODEL,
  openPostgres,
  openRedis,
} from "./full_servers_setup.ts";
import {
  type Cell,
  inRounds,
  quantile,
  type Report,
  type Settings,
  textOf,
} from "./harness.ts";
import { loadEntryPoint } from "./postgres_subjects.ts";

const { acquireLock, listLocks, LockBackendError, withLock } =
  await loadEntryPoint<typeof import("../../mod.ts")>("mod");
const { idempotent } = await loadEntryPoint<
  typeof import("../../src/addons/http/mod.ts")
>(
  "src/addons/http/mod",
);
const { lockPage } = await loadEntryPoint<
  typeof import("../../src/addons/page/mod.ts")
>(
  "src/addons/page/mod",
);

const BODY = "x".repeat(500);
/** How many calls each server gets in a round. */
const CALLS = 20;
/** The lock that listings and the page have to find. */
const HELD = "lock:held";

type Handler = (request: Request) => Promise<Response>;

/** A server with `size` stored responses, which take `bytes`. */
interface Subject extends FilledServer {
  readonly size: number;
  readonly bytes: number;
  readonly pay: Handler;
  readonly page: Handler;
}

/** The calls whose time should not depend on the size. The page is last, because it starts scans. */
const EVERYDAY_CALLS: Record<string, (subject: Subject) => Promise<void>> = {
  "a free lock": ({ on }) =>
    withLock(on, `lock:${crypto.randomUUID()}`, () => {}),
  "a first request": ({ pay }) => post(pay, crypto.randomUUID(), false),
  "a replay": ({ pay, size, keyOf }) => {
    const copy = 1 + Math.floor(Math.random() * size);
    return post(pay, size === 0 ? MODEL : keyOf(copy), true);
  },
  "a poll of the page": ({ page }) => poll(page),
};

export async function fullServers({ quick }: Settings): Promise<Report> {
  const sizes = quick ? [0, 1_000, 20_000] : [0, 100_000, 1_000_000];
  const rounds = quick ? 2 : 21;
  const rows: Record<string, Cell>[] = [];
  for (
    const [server, open] of Object.entries({
      Redis: openRedis,
      PostgreSQL: openPostgres,
    })
  ) {
    await using closing = new AsyncDisposableStack();
    const subjects: Subject[] = [];
    for (const size of sizes) {
      subjects.push(await prepare(closing.use(await open()), size));
    }
    for await (const [figure, cells, ratio = ""] of measure(subjects, rounds)) {
      const columns = sizes.map((
        size,
        i,
      ) => [`with ${textOf(size)}`, cells[i]]);
      rows.push({
        server,
        figure,
        ...Object.fromEntries(columns),
        "fullest to empty": ratio,
      });
    }
  }
  const title =
    `Servers with stored responses of ${BODY.length} bytes; medians of ${rounds} rounds`;
  return { name: "full_servers", title, rows };
}

async function prepare(server: FilledServer, size: number): Promise<Subject> {
  const { on } = server;
  const pay = idempotent(on, () => new Response(BODY), { caller: () => "ann" });
  await post(pay, MODEL, false);
  const bytes = await server.fill(size);
  await acquireLock(on, HELD, { ttl: 3_600 });
  return { ...server, size, bytes, pay, page: lockPage(on) };
}

/** Yields each figure with a cell for each subject. */
async function* measure(
  subjects: readonly Subject[],
  rounds: number,
): AsyncGenerator<[figure: string, cells: Cell[], ratio?: Cell]> {
  for (const [name, call] of Object.entries(EVERYDAY_CALLS)) {
    const times = await inRounds(
      subjects,
      rounds,
      (it) => medianMs(CALLS, () => call(it)),
    );
    yield [
      `${name}, ms`,
      times.map((it) => it.absolute.median),
      times.at(-1)!.ratio.median,
    ];
  }
  const onEach = async (figure: (subject: Subject) => Promise<Cell>) => {
    const cells: Cell[] = [];
    for (const subject of subjects) cells.push(await figure(subject));
    return cells;
  };
  yield ["a full listing, ms", await onEach(listingMs)];
  if (subjects[0].startSweep !== undefined) {
    yield ["the slowest lock in a sweep, ms", await onEach(slowestInSweepMs)];
  }
  yield [
    "bytes for each response",
    subjects.map(({ size, bytes }) => size === 0 ? "–" : bytes / size),
  ];
}

async function post(
  pay: Handler,
  key: string,
  isReplay: boolean,
): Promise<void> {
  const init = { method: "POST", headers: { "Idempotency-Key": key } };
  const response = await pay(new Request("http://localhost/pay", init));
  const wasReplayed = response.headers.has("Idempotent-Replayed");
  if (await response.text() !== BODY || wasReplayed !== isReplay) {
    throw new Error(`Got the wrong response, with status ${response.status}`);
  }
}

/** Polls once. If that starts one of the page's rare scans, it polls until the scan has finished. */
async function poll(page: Handler): Promise<void> {
  const response = await page(new Request("http://localhost/?part=data"));
  const { error, isSearching } = await response.json();
  if (!response.ok) throw new Error(error);
  if (isSearching) await poll(page);
}

async function listingMs({ on }: Subject): Promise<Cell> {
  try {
    return await medianMs(3, async () => {
      const keys: string[] = [];
      for await (const { key } of listLocks(on, "lock:*")) keys.push(key);
      if (!keys.includes(HELD)) {
        throw new Error("The listing lacks the held lock");
      }
    });
  } catch (error) {
    if (error instanceof LockBackendError && error.isTransient) {
      return "timeout";
    }
    throw error;
  }
}

/** Keeps acquiring the key that a sweep is removing, which is the worst case. */
async function slowestInSweepMs({ on, startSweep }: Subject): Promise<number> {
  const { finished, findLockedKey } = await startSweep!();
  let isSweeping = true;
  let slowestMs = 0;
  const keepLocking = async () => {
    while (isSweeping) {
      const key = await findLockedKey() ?? "lock:free";
      slowestMs = Math.max(
        slowestMs,
        await msOf(() => withLock(on, key, () => {})),
      );
    }
  };
  await Promise.all([
    finished.finally(() => isSweeping = false),
    keepLocking(),
  ]);
  return slowestMs;
}

async function medianMs(
  count: number,
  call: () => Promise<void>,
): Promise<number> {
  const times: number[] = [];
  while (times.length < count) times.push(await msOf(call));
  return quantile(times, 0.5);
}

async function msOf(call: () => Promise<void>): Promise<number> {
  const startedAt = performance.now();
  await call();
  return performance.now() - startedAt;
}
