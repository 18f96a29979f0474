/**
 * Runs random schedules against the library's functions in PostgreSQL. Replies get lost, requests
 * arrive twice or late, processes die, statements are cancelled, connections break, and leases end
 * during transactions. `POSTGRES_SECONDS` sets the duration, and `POSTGRES_SEED` repeats the random
 * numbers of an earlier run.
 */
import { assertEquals } from "@std/assert";
import pg from "pg";
import process from "node:process";

import { SETUP } from "@dreamer/utils/lock/postgres";
import { audit, faultsIn, mayShare } from "../../support/postgres/audit.ts";
import { startPostgres } from "../../support/postgres/server.ts";
import { sleep } from "../../support/time/sleep.ts";
import { test } from "../../support/test.ts";
import { seededRandom } from "../../support/random.ts";

const SECONDS = Number(process.env.POSTGRES_SECONDS ?? 3);
const SEED = Number(process.env.POSTGRES_SEED ?? Date.now() % 1_000_000);
const PROCESSES = 6;
const WORKERS = 4;
/** The prefix selects the kind of lock: exclusive, shared, or with two permits. */
const KEYS = ["x:1", "x:2", "s:1", "s:2", "p:1", "p:2"];
const ISOLATION = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
const LOST = /terminat|cancel|closed|connection/i;

const random = seededRandom(SEED);
const chance = (share: number) => random() < share;
const pick = <T>(all: readonly T[]) => all[Math.floor(random() * all.length)];
const hex = (length: number) =>
  Array.from({ length }, () => Math.floor(random() * 16).toString(16)).join("");

interface Request {
  readonly key: string;
  readonly owner: string;
  readonly ttlMs: number;
  readonly fencing: boolean;
  readonly seq: number;
  readonly ticket?: number | undefined;
  readonly replaces?: string | undefined;
}

interface Reply {
  readonly granted: boolean;
  readonly ticket?: number;
  readonly retryAfterMs?: number;
}

/** The state that all simulated processes share, and the record of what they did. */
class World {
  readonly gone = new Set<string>();
  readonly diedAt = new Map<string, number>();
  readonly faults: string[] = [];
  /** For each key, the owners whose transaction is between the reply to `guard()` and COMMIT. */
  readonly open = new Map<string, Set<string>>(
    KEYS.map((key) => [key, new Set()]),
  );
  /** Groups of conflicting owners whose transactions seemed to be open at the same time. */
  readonly together: string[][] = [];
  readonly committed = new Set<string>();
  readonly endsAt = performance.now() + SECONDS * 1_000;
  readonly config: pg.ClientConfig;
  grants = 0;
  seq = 0;

  constructor(config: pg.ClientConfig) {
    this.config = config;
  }

  /** A busy machine can use up the time by connecting, so also wait for a grant or a failure. */
  get isOver(): boolean {
    const hasOutcome = this.grants > 0 || this.faults.length > 0;
    return hasOutcome && performance.now() > this.endsAt;
  }
}

/** Calls the database's functions in the same way as a process that uses the library. */
class Caller {
  readonly #world: World;
  readonly #inbox = chance(0.8) ? hex(16) : "";
  readonly #pool: pg.Pool;
  readonly #listener: pg.Client;
  readonly #notified = new Map<string, () => void>();
  #isDead = false;

  constructor(world: World) {
    this.#world = world;
    this.#pool = new pg.Pool({ ...world.config, max: 3 });
    this.#pool.on("error", () => {});
    this.#pool.on(
      "connect",
      (client: pg.Client) => client.on("error", () => {}),
    );
    this.#listener = new pg.Client(world.config);
    this.#listener.on("error", () => this.#dies());
  }

  async run(): Promise<void> {
    const inbox = this.#inbox;
    if (inbox !== "") {
      this.#listener.on("notification", ({ payload }: pg.Notification) => {
        this.#notified.get(payload!.split(" ").at(-1)!)?.();
      });
      await this.#listener.connect();
      const id = BigInt.asIntN(64, BigInt(`0x${inbox}`));
      await this.#listener.query(
        `LISTEN "lock:inbox:${inbox}"; SELECT pg_advisory_lock_shared(${id})`,
      );
    }
    const dying = inbox !== "" && chance(0.5)
      ? sleep(500 + random() * 2_000).then(() => this.#dies())
      : undefined;
    await Promise.all(Array.from({ length: WORKERS }, async () => {
      while (!this.#isDead && !this.#world.isOver) await this.#job();
    }));
    await dying;
    // Dying makes the server drop the entries that this process left in a queue, for example
    // through a duplicated request.
    this.#dies();
    await this.#pool.end();
  }

  /** Simulates a crash. The server notices it because the listening session ends. */
  #dies(): void {
    if (this.#isDead) return;
    this.#isDead = true;
    this.#world.diedAt.set(this.#inbox, performance.now());
    this.#listener.end().catch(() => {});
    for (const wake of this.#notified.values()) wake();
  }

  /** Calls a function, and retries until it gets a reply, as the library does. */
  async #call<T>(name: string, argument: object): Promise<T | undefined> {
    const json = JSON.stringify(argument);
    while (!this.#isDead) {
      try {
        const { rows: [{ r }] } = await this.#pool
          .query(`SELECT dreamer_lock.${name}($1::text) AS r`, [json]);
        return JSON.parse(r);
      } catch (error) {
        const { message } = error as Error;
        if (LOST.test(message)) continue;
        this.#world.faults.push(`${name} failed: ${message}`);
        return undefined;
      }
    }
    return undefined;
  }

  /** Like `#call()`, but sometimes sends the request twice and ignores one of the replies. */
  async #send<T>(name: string, argument: object): Promise<T | undefined> {
    const twice = chance(0.1) ? this.#call(name, argument) : undefined;
    const reply = await this.#call<T>(name, argument);
    await twice;
    return reply;
  }

  async #job(): Promise<void> {
    const key = pick(KEYS);
    const fencing = chance(0.5);
    const sharing = key[0] === "x"
      ? ""
      : key[0] === "p"
      ? "&2"
      : chance(0.7)
      ? "&"
      : "";
    const mark = `@${this.#inbox}${fencing ? "#" : ""}${sharing}`;
    const newOwner = () => hex(32) + mark;
    const ttlMs = pick([30, 100, 400]);
    const request = { key, owner: newOwner(), ttlMs, fencing, seq: 0 };
    const owner = chance(0.2)
      ? await this.#attempt(request)
      : await this.#wait(request, newOwner);
    if (owner === undefined || this.#isDead) return;
    this.#world.grants++;
    if (chance(0.5)) await this.#transact(key, owner, ttlMs);
    else await sleep(random() * ttlMs * pick([0.1, 0.1, 1.3]));
    const hold = { key, owner };
    if (chance(0.2)) {
      const claims = [{ ...request, owner }];
      await this.#send("extend", { claims, atLeast: true });
    }
    // Leave some locks to expire.
    if (chance(0.05)) return;
    this.#world.gone.add(owner);
    await this.#send("release", hold);
  }

  async #attempt(request: Request): Promise<string | undefined> {
    const { owner } = request;
    const seq = ++this.#world.seq;
    const reply = await this.#send<Reply>("acquire", { ...request, seq });
    if (reply?.granted) return owner;
    this.#world.gone.add(owner);
    return undefined;
  }

  async #wait(
    first: Request,
    newOwner: () => string,
  ): Promise<string | undefined> {
    const world = this.#world;
    const waitMs = chance(0.2) ? random() * 60 : 30_000;
    const until = performance.now() + waitMs;
    let request = first;
    for (;;) {
      const { owner } = request;
      const notified = new Promise<void>((wake) =>
        this.#notified.set(owner, wake)
      );
      request = { ...request, seq: ++world.seq };
      const replies = await this.#send<Record<string, Reply>>("enqueue", [
        request,
      ]);
      if (this.#isDead || replies === undefined) return undefined;
      const { granted, ticket, retryAfterMs = 100 } = replies[1];
      if (granted) break;
      const leftMs = until - performance.now();
      if (leftMs <= 0) {
        if (waitMs > 1_000) world.faults.push(`${owner} waits forever`);
        return await this.#withdraw(request);
      }
      request = { ...request, ticket, replaces: undefined };
      const pauseMs = Math.min(
        this.#inbox ? 1_200 : 40,
        retryAfterMs + 4,
        leftMs,
      );
      await Promise.race([notified, sleep(pauseMs)]);
      this.#notified.delete(owner);
      if (!chance(0.05)) continue;
      // Another request takes over its position.
      world.gone.add(owner);
      request = { ...request, owner: newOwner(), replaces: owner };
    }
    this.#notified.delete(request.owner);
    return request.owner;
  }

  async #withdraw(request: Request): Promise<undefined> {
    const { key, owner } = request;
    this.#world.gone.add(owner);
    await this.#send("withdraw", { key, owner, seq: ++this.#world.seq });
    if (!chance(0.5)) return;
    // The earlier request arrives late, over another connection.
    const replies = await this.#send<Record<string, Reply>>("enqueue", [
      request,
    ]);
    if (replies?.[1].granted || replies?.[1].ticket) {
      this.#world.faults.push(`${owner} was enqueued after its withdrawal`);
    }
  }

  /** Runs a user's guarded transaction, which may outlast the lease. */
  async #transact(key: string, owner: string, ttlMs: number): Promise<void> {
    const open = this.#world.open.get(key)!;
    const client = await this.#pool.connect();
    let isBroken = false;
    try {
      await client.query(`BEGIN ISOLATION LEVEL ${pick(ISOLATION)}`);
      if (chance(0.3)) await client.query("SELECT 1 FROM pg_class LIMIT 1");
      await client.query(`SELECT dreamer_lock.guard('${key}', '${owner}')`);
      open.add(owner);
      // An overlap only counts if the transactions commit, because the server may already have
      // ended one of them without our knowledge.
      if (!mayShare([...open])) this.#world.together.push([...open]);
      await sleep(random() * ttlMs * pick([0.1, 0.1, 1.5, 3]));
      // Sometimes release before the transaction ends, although the docs advise against it.
      if (chance(0.05)) {
        this.#world.gone.add(owner);
        await this.#send("release", { key, owner });
      }
      open.delete(owner);
      await client.query("COMMIT");
      this.#world.committed.add(owner);
    } catch (error) {
      const { code = "", message } = error as Error & { code?: string };
      const isExpected = ["40001", "LOCK4"].includes(code) ||
        LOST.test(message);
      if (!isExpected) this.#world.faults.push(`guard failed: ${message}`);
      isBroken = true;
    } finally {
      open.delete(owner);
      client.release(isBroken);
    }
  }
}

test(
  `the PostgreSQL functions keep their guarantees under a random schedule (seed ${SEED})`,
  async () => {
    await using server = await startPostgres();
    const config = { connectionString: server.url };
    const admin = new pg.Client(config);
    await admin.connect();
    await admin.query(SETUP);
    await audit(admin);
    const world = new World(config);
    const harm = async () => {
      while (!world.isOver) {
        const how = chance(0.2) ? "pg_terminate_backend" : "pg_cancel_backend";
        await admin.query(`SELECT ${how}(pid) FROM pg_stat_activity
        WHERE pid <> pg_backend_pid() AND query LIKE '%dreamer_lock.%' AND state <> 'idle'
        ORDER BY random() LIMIT 1`);
        if (chance(0.3)) {
          await admin.query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
        }
        await sleep(50);
      }
    };
    const processes = Array.from({ length: PROCESSES }, async () => {
      while (!world.isOver) await new Caller(world).run();
    });
    await Promise.all([...processes, harm()]);
    const faults = [...world.faults, ...await faultsIn(admin, world)];
    for (const owners of world.together) {
      const committed = owners.filter((owner) => world.committed.has(owner));
      if (mayShare(committed)) continue;
      faults.push(`transactions of ${committed} were open concurrently`);
    }
    await admin.end();
    assertEquals(faults.slice(0, 10), []);
    assertEquals(world.grants > 0, true);
  },
  { timeoutMs: (SECONDS + 60) * 1_000 },
);
