/** Runs one round of a soak, with its own servers and processes. */
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { openRegister, type Register } from "../servers/register.ts";
import type { SoakEntry } from "./checker.ts";
import { causeFaults, networkFaults, processFaults } from "./faults.ts";
import { checkHistory, type History } from "./history.ts";
import type { Random } from "./kinds.ts";
import type { Site } from "./site.ts";
import { startWorker, type Worker } from "./worker.ts";
import { seededRandom } from "../../support/random.ts";

const WORKERS = 3;
/** How long the remaining calls may take to finish after the last fault. */
const FINISH_MS = 120_000;

/** What happened in a round. */
export interface Round {
  readonly history: History;
  /** A description of everything that went wrong. */
  readonly problems: readonly string[];
  /**
   * How far this machine's clock was stepped during the round, in ms. After a step, leases end
   * early or late, and times from different processes can't be compared.
   */
  readonly clockSetMs: number;
}

/**
 * Runs a round on the servers that `startSite` starts. `seed` determines the faults and the random
 * choices of all workers.
 */
export async function runRound(
  startSite: () => Promise<Site>,
  seed: number,
  seconds: number,
): Promise<Round> {
  const random = seededRandom(seed);
  const problems: string[] = [];
  const onProblem = (text: string) => void problems.push(text);
  await using server = await startRedis();
  const registerUrl = server.url;
  await using site = await startSite();
  const register = await openRegister<SoakEntry>(registerUrl);
  const workers: Worker[] = [];
  try {
    const start = (random: Random) => {
      const seed = Math.floor(random() * 2 ** 31);
      return startWorker({ seed, registerUrl, site }, onProblem);
    };
    for (let i = 0; i < WORKERS; i++) workers.push(await start(random));
    const replace = async (worker: Worker, random: Random) => {
      await worker[Symbol.asyncDispose]();
      workers[workers.indexOf(worker)] = await start(random);
    };
    const endsAt = performance.now() + seconds * 1_000;
    // Each list has one active fault at a time, because two from the same list could undo each
    // other.
    const lists = [
      networkFaults(workers),
      processFaults(workers, replace),
      site.faults,
    ];
    const faults = await Promise.all(
      lists.map((list, nth) =>
        causeFaults(list, seededRandom(seed + nth + 1), endsAt, register.now)
      ),
    );
    await Promise.all(workers.map((worker) => worker.finish(FINISH_MS)))
      .catch((error) => onProblem(`a call never ended: ${error}`));
    await site.nothingLeft().catch((error) => onProblem(String(error)));
    const writes = await readAll(server, register);
    const clockSetMs = await register.clockSetMs();
    const history = { seed, seconds, faults: faults.flat(), writes };
    problems.push(...checkHistory(history));
    return { history, problems, clockSetMs };
  } finally {
    register.close();
    for (const worker of workers) await worker[Symbol.asyncDispose]();
  }
}

/** Reads the writes for every key from the register. */
async function readAll(
  server: RedisServer,
  register: Register<SoakEntry>,
): Promise<History["writes"]> {
  const names = await server.command("KEYS", "soak:*:writes") as string[];
  const keys = names.map((name) => name.slice(0, -":writes".length));
  const writes = keys.map(async (key) => [key, await register.read(key)]);
  return Object.fromEntries(await Promise.all(writes));
}
