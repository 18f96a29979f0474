/**
 * Measures a web server that acquires a free lock for each request, while one other caller in
 * the same process waits for a taken lock. A busy server usually has such a waiter, and it can
 * make the free locks more expensive.
 */
import { once } from "node:events";
import { rm } from "node:fs/promises";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { setTimeout as pause } from "node:timers/promises";
import { pathToFileURL } from "node:url";

import { spawnScript } from "../../tests/support/processes/process.ts";
import { compare } from "./compare.ts";
import type { Report, Settings } from "./harness.ts";
import { type Ioredis, type IoredisPackage, load } from "./packages.ts";
import type { Subject } from "./subjects.ts";
import type { Job } from "./web_load.ts";
import { bundleWorker } from "./worker_pool.ts";

const CONNECTIONS = 64;
/** The start of a turn doesn't count, because the waiter is still joining the queue. */
const LEAD_MS = 100;
const WARM_UP_MS = 3_000;
/**
 * This library stays subscribed for a second after its last waiter. The subscription slows
 * down every write on the server, so the next subject must not start any sooner.
 */
const UNSUBSCRIBE_MS = 1_200;

export async function web(settings: Settings): Promise<Report> {
  const { url, quick } = settings;
  const rounds = quick ? 1 : 15;
  const windowMs = quick ? 200 : 500;
  let current: Subject;
  const failures: unknown[] = [];
  // Each connection requests its own path, so the lock is always free.
  const server = createServer((request, response) => {
    current.hold(`bench:web:${request.url}`)
      .catch((error) => failures.push(error))
      .then(() => response.end("ok"));
  });
  server.keepAliveTimeout = 0;
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  const file = await bundleWorker("./web_load.ts");
  const generator = spawnScript(pathToFileURL(file), [port, CONNECTIONS]);
  const { Redis } = await load<IoredisPackage>("ioredis");
  const otherHolder = new Redis(url);

  const sendRequests = async (job: Job) => {
    generator.send(job);
    const { requestsPerS } = await generator.next("finished");
    if (failures.length > 0) throw failures[0];
    return Number(requestsPerS);
  };
  const runTurn = (subject: Subject, windowMs: number) => {
    current = subject;
    const work = () => sendRequests({ leadMs: LEAD_MS, windowMs });
    return subject.canWait ? withWaiter(subject, otherHolder, work) : work();
  };
  try {
    await generator.next("ready");
    const rows = await compare(settings, {
      rounds,
      isIncluded: ({ canWait }) => canWait,
      warmUp: (subject) => runTurn(subject, quick ? windowMs : WARM_UP_MS),
      measure: (subject) => runTurn(subject, windowMs),
      unit: "requests/s",
    });
    const title = `A web server with ${CONNECTIONS} connections and one ` +
      "waiter: requests per second, higher is better; median (quartiles) " +
      `of ${rounds} rounds`;
    const setup = { connections: CONNECTIONS, rounds, windowMs };
    return { name: "web", title, setup, rows };
  } finally {
    otherHolder.disconnect();
    await generator[Symbol.asyncDispose]();
    server.close();
    await rm(file);
  }
}

/** Runs `work` while a caller of `subject` waits for a lock that `otherHolder` has. */
async function withWaiter<T>(
  { name, hold }: Subject,
  otherHolder: Ioredis,
  work: () => Promise<T>,
): Promise<T> {
  const key = `bench:web:taken:${crypto.randomUUID()}`;
  // redis-semaphore adds a prefix to its keys.
  const keys = [key, `mutex:${key}`];
  for (const it of keys) await otherHolder.set(it, "other", "PX", 60_000);
  const waiter = hold(key);
  let isWaiting = true;
  const stopWaiting = () => void (isWaiting = false);
  waiter.then(stopWaiting, stopWaiting);
  const result = await work();
  if (!isWaiting) throw new Error(`The waiter of ${name} finished too early`);
  await otherHolder.del(...keys);
  await waiter;
  if (name.startsWith("ours")) await pause(UNSUBSCRIBE_MS);
  return result;
}
