/**
 * Plays random schedules on `memory()`, Redis and PostgreSQL. After each step, the replies, holders,
 * leases, tokens and queues have to be the same. `SAME_SCHEDULES=1000` plays that many, and
 * `SAME_SEED` sets the first seed.
 */
import { assert, assertEquals } from "@std/assert";
import process from "node:process";

import { Subscription } from "../../../src/backends/shared/subscription.ts";
import type {
  DebouncedCall,
  Entry,
} from "../../../src/core/backend/backend.ts";
import { generateRandomId } from "../../../src/core/backend/results.ts";
import type { GrantNotification } from "../../../src/core/backend/server_queue.ts";
import { generateOwner, labelOf } from "../../../src/core/common/owners.ts";
import {
  clock,
  startStores,
  type Store,
  wire,
} from "../../support/time/clocked_stores.ts";
import type { Whole } from "../../support/redis/direct.ts";
import { isFull, test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { seededRandom } from "../../support/random.ts";

const COUNT = Number(process.env.SAME_SCHEDULES ?? (isFull ? 200 : 12));
const FIRST_SEED = Number(
  process.env.SAME_SEED ?? (isFull ? Date.now() % 1e6 : 1),
);
const STEPS = 50;
/** Time passes in whole seconds, so these never end within a few milliseconds of a step. */
const DURATIONS = [1_500, 2_500, 2_500, 4_500, 8_500, 60_500];
/** The kinds of lock that one schedule mixes. */
const MIXES = [[0], [0], [2, 3], [0, Infinity], [0, 0, 1, 2, 3, Infinity]];

/** The members of replies that mean the same on every store. */
const COMPARED = [
  ...["granted", "verdict", "index", "position", "retryAfterMs", "next"],
  ...["name", "held", "line", "waiting", "leftMs", "fencingToken"],
  ...["isExternal", "text", "keptMs", "resultMs"],
];
/** The steps that have to work on a server that is out of memory. */
const WHEN_FULL = /release|renew|extend|shorten|rename|withdraw|result/;
/** The steps whose second copy gets another reply than the first. */
const NOT_RESENT = /release|prolong|forget/;

/** The grants and the forced releases that a process was notified of, by owner. */
const grants = new Map<string, GrantNotification>();
const forced = new Set<string>();

/** A request with the same name everywhere, and an owner for each store. */
interface Request {
  readonly name: string;
  readonly key: string;
  readonly process: number;
  readonly permits: number;
  readonly fencing: boolean;
  readonly ttlMs: number;
  /** How the request learns of a grant. A dead one never does, and `memory()` has none. */
  readonly kind: "notified" | "polling" | "dead";
  readonly owners: readonly string[];
  readonly tickets: (number | undefined)[];
}

/** What a step does on the store with this index. */
type Call = (backend: Whole, store: number) => Promise<unknown>;

/** Who has a lock and who waits for it, by name. */
type State = ReturnType<typeof stateOf>;

/** One schedule on two keys. */
class Schedule {
  readonly trace: string[] = [];
  readonly #stores: readonly Store[];
  readonly #random: () => number;
  readonly #keys: readonly string[];
  readonly #mix: readonly number[];
  readonly #all = new Map<string, Request>();
  readonly #compared = new Set(COMPARED);
  readonly #states = new Map<string, State>();

  constructor(stores: readonly Store[], seed: number) {
    this.#stores = stores;
    this.#random = seededRandom(seed);
    this.#keys = [`${seed}:a`, `${seed}:b`];
    this.#mix = this.#pick(MIXES);
  }

  async run(): Promise<void> {
    await (this.#random() < 0.5 ? this.#attempt() : this.#attemptBoth());
    for (let step = 0; step < STEPS; step++) await this.#pick(this.#steps())();
    const dead = [...this.#all.values()].filter(({ kind }) => kind === "dead");
    for (const one of [...dead, ...this.#waiting, ...this.#held]) {
      await this.#withdraw(one);
    }
    passSeconds(2 * 86_400);
    for (const store of this.#stores) await store.assertEmpty?.();
  }

  /** Returns the possible steps. A step that is listed twice is chosen more often. */
  #steps(): (() => Promise<void>)[] {
    const [held, waiting] = [this.#held, this.#waiting];
    const all = [...this.#all.values()].filter(({ kind }) => kind !== "dead");
    // A command for a request that doesn't hold the lock is a late one.
    const one = this.#pick([...held, ...held, ...held, this.#pick(all)]);
    const enqueue = () => this.#enqueue("enqueue", [this.#newRequest()]);
    const change = () => this.#change(one);
    const steps = [
      ...[enqueue, enqueue, enqueue, change, change, change, change],
      () => this.#passTime(),
      () => this.#expire(one),
      () => this.#change(one, "release"),
      () => this.#useValues(one),
      () => this.#releaseWith(one),
      () => this.#enqueue("poll", [this.#pick([one, ...waiting])]),
      () => this.#withdraw(this.#pick([one, ...waiting])),
      () => this.#replace(this.#pick([one, ...waiting])),
    ];
    if (held.includes(one)) steps.push(() => this.#enqueueDead(one.key));
    // Only on PostgreSQL does a single attempt leave an expired lock to its waiters.
    if ([...this.#states.values()].every((it) => it.held[0] || !it.line[0])) {
      const again = this.#pick([undefined, ...held]);
      steps.push(() => this.#attempt(again), () => this.#attemptBoth(again));
    }
    return steps;
  }

  /** Returns a random item of `all`. */
  #pick<T>(all: readonly T[]): T {
    return all[Math.floor(this.#random() * all.length)];
  }

  get #held(): Request[] {
    return [...this.#states.values()].flatMap(({ held }) => held)
      .map(({ name }) => this.#all.get(name)!);
  }

  get #waiting(): Request[] {
    return [...this.#states.values()].flatMap(({ line }) => line)
      .map((name) => this.#all.get(name)!);
  }

  #newRequest(
    key = this.#keys[this.#pick([0, 0, 0, 1])],
    like: Partial<Request> = {},
  ) {
    const {
      permits = this.#pick(this.#mix),
      process = this.#pick([0, 1]),
      fencing = this.#random() < 0.3,
      kind = this.#random() < 0.2 ? "polling" : "notified",
    } = like;
    const name = `${this.#all.size}${permits > 0 ? `&${permits}` : ""} ${kind}`;
    const owners = this.#stores.map(({ seenBy }) => {
      const { inbox } = seenBy[process].queue;
      const inboxes = { notified: inbox, polling: "", dead: "dead".repeat(4) };
      return generateOwner(name, inboxes[kind], fencing, permits);
    });
    const ttlMs = this.#pick(DURATIONS);
    const terms = { name, key, process, permits, fencing, ttlMs, kind };
    const request: Request = { ...terms, owners, tickets: [] };
    this.#all.set(name, request);
    return request;
  }

  #enqueue(what: string, all: Request[], replaced?: Request): Promise<void> {
    return this.#everywhere(what, all, (_, i) => this.#poll(all, i, replaced));
  }

  /** Sends the requests of one process to one store, and keeps their tickets. */
  async #poll(all: Request[], store: number, replaced?: Request) {
    const replaces = replaced && queueRequest(replaced, store);
    const replies = await this.#stores[store].seenBy[all[0].process].queue
      .enqueue(all.map((one) => ({ ...queueRequest(one, store), replaces })));
    return replies.map((reply, i) => {
      if (reply instanceof Error) throw reply;
      const { tickets, permits, fencing } = all[i];
      if (!reply.granted) tickets[store] = reply.ticket;
      // Redis doesn't remember the tokens of several holders, so it issues another one.
      else if (reply.wasOurs && permits > 0 && fencing) {
        this.#compared.delete("fencingToken");
      }
      return reply;
    });
  }

  /** A waiter whose process was killed must change nothing but the positions behind it. */
  async #enqueueDead(key: string): Promise<void> {
    const like = { kind: "dead", permits: 0, fencing: false } as const;
    const one = this.#newRequest(key, like);
    this.#compared.delete("position");
    await this.#everywhere("enqueue", [one], async (backend, i) => {
      // Like the request on a server, the withdrawal passes on any permits that have expired.
      await (i === 0 ? withdraw(backend, one, i) : this.#poll([one], i));
    });
  }

  async #attempt(one = this.#newRequest()): Promise<void> {
    const [hasTurn, isFirst] = [this.#random() < 0.3, this.#random() < 0.3];
    this.#noteAttempt(one);
    await this.#everywhere("attempt", [one], async (known, i) => {
      // The first attempt of a client, and that of a quorum's waiter, have their own scripts.
      const backend = isFirst && known.copyForRequest?.(known.clock) as Whole ||
        known;
      const claim = { ...claimed(one, i), hasTurn };
      const reply =
        await (one.permits > 0
          ? backend.tryAcquireShared(claim, one.fencing)
          : one.fencing
          ? backend.tryAcquireFenced(claim)
          : backend.tryAcquire(claim));
      backend.finishTurn?.(one.key);
      return asAttempt(reply);
    });
  }

  async #attemptBoth(again?: Request): Promise<void> {
    const like = {
      permits: 0,
      fencing: again?.fencing ?? this.#random() < 0.5,
    };
    const all = this.#keys.map((key) =>
      again?.key === key && !again.permits ? again : this.#newRequest(key, like)
    );
    all.forEach((one) => this.#noteAttempt(one));
    await this.#everywhere("attempt both", all, async (backend, i) => {
      const claims = all.map((one) => claimed(one, i));
      const reply = await backend.tryAcquireAll(claims, like.fencing);
      return [reply].flat().map(asAttempt);
    });
  }

  /** Unlike the servers, `memory()` issues another token if a holder repeats its attempt. */
  #noteAttempt(one: Request): void {
    const isAgain = one.fencing && this.#held.includes(one);
    if (isAgain) this.#compared.delete("fencingToken");
  }

  async #withdraw(one: Request): Promise<void> {
    await this.#everywhere("withdraw", [one], (it, i) => withdraw(it, one, i));
  }

  async #replace(one: Request): Promise<void> {
    const next = this.#newRequest(one.key, { ...one, kind: undefined! });
    next.tickets.push(...one.tickets.splice(0));
    await this.#enqueue(`replace ${one.name} by`, [next], one);
  }

  /** Releases and enqueues in one command, like a process that has another waiter. */
  async #releaseWith(one: Request): Promise<void> {
    const next = this.#newRequest(one.key, { process: one.process });
    await this.#everywhere(`release ${one.name} for`, [next], async (it, i) => {
      const release = await it.queue.release(
        claimed(one, i),
        queueRequest(next, i),
      );
      release.notifications?.forEach((each) => grants.set(each.owner, each));
      if (release.next?.granted === false) {
        next.tickets[i] = release.next.ticket;
      }
      return [release.verdict, { ...release.next, retryAfterMs: undefined }];
    });
  }

  async #expire(one: Request): Promise<void> {
    const extend: Call = (it, i) =>
      it.extend([{ ...claimed(one, i), ttlMs: 500 }]);
    await this.#everywhere("extend", [one], extend);
    await this.#passTime();
    await this.#change(one, this.#pick(["release", undefined]));
  }

  /** Sends the command `what` for `one`, or a random one. */
  async #change(one: Request, what?: string): Promise<void> {
    const ttlMs = this.#pick(DURATIONS);
    const byMs = this.#pick([-3_000, -1_000, 2_000]);
    const next = this.#newRequest(one.key, one);
    const others = this.#held.filter(({ process }) => process === one.process);
    const claim = (store: number) => ({ ...claimed(one, store), ttlMs });
    const shorten: Call = async (it, i) =>
      (await it.shorten?.(claim(i)))?.verdict ??
        (await it.extend([claim(i)]))[0];
    const calls: Record<string, Call> = {
      release: (it, i) => it.release(claim(i)),
      "release in a quorum": (it, i) =>
        !one.permits && it.releaseAsMember?.(claim(i)) || it.release(claim(i)),
      "release by force": async (it, i) => {
        // If nobody holds the lock, only Redis leaves it to the waiters' next poll.
        if (!this.#held.includes(one)) return;
        const wasHeld = await it.forceRelease(one.key);
        // On PostgreSQL, expired holders keep the waiters out until the row is next written.
        if (one.permits > 0) await withdraw(it, next, i);
        const isTold = one.kind === "notified";
        await until(
          "the holder is notified",
          () => !isTold || forced.has(one.owners[i]),
        );
        return wasHeld;
      },
      extend: (it, i) => it.extend([claim(i)]),
      renew: (it, i) =>
        it.extend([claim(i), ...others.map((it) => claimed(it, i))], true),
      shorten,
      "shorten and extend, with late copies": async (it, i) => {
        const extend = () => it.extend([{ ...claim(i), ttlMs: ttlMs + 2_000 }]);
        await extend();
        wire.sent = [];
        await shorten(it, i).then(() => shorten(it, i));
        const copies = wire.sent.splice(0);
        await extend();
        for (const send of copies) await send();
      },
      prolong: (it, i) => it.prolong(claim(i), byMs).then(ifHeld),
      rename: (it, i) => it.rename(claim(i), next.owners[i]),
    };
    what ??= this.#pick(Object.keys(calls));
    await this.#everywhere(what, [one], async (it, i) => [
      await calls[what](it, i),
      ifHeld(await it.inquire(claim(i))),
    ]);
  }

  /** Uses the values that a store keeps beside a lock: results of `once()`, and tokens. */
  async #useValues(one: Request): Promise<void> {
    const { key } = one;
    const keepMs = this.#pick(DURATIONS);
    let [id, fencingToken, isFresh] = ["", 0, true];
    const calls: Record<string, Call> = {
      "forget the result": (it) => it.results.forget(key),
      "write with a token": (it) => {
        // On Redis, the value would replace the lock.
        const target = it.name === "redis" ? `${key}:value` : key;
        const write = { key: target, value: "v", fencingToken, ttlMs: keepMs };
        return it.writeFenced(write);
      },
    };
    if (one.permits === 0) {
      calls["store a result"] = async (it, i) => {
        const before = isFresh ? (await it.results.read(key))?.id : undefined;
        const result = { id, before, text: one.name, keepMs, spareMs: 1_250 };
        return it.results.write(claimed(one, i), result);
      };
    }
    if (one.permits === 0 && !one.fencing) {
      calls["raise the token"] = (it, i) =>
        it.raiseFence(claimed(one, i), (clock.ms + keepMs) * 1000);
    }
    // PostgreSQL lets an expired holder store a result until its row is next written.
    await this.#withdraw(this.#newRequest(key));
    for (let count = 0; count < 4; count++) {
      const what = this.#pick(Object.keys(calls));
      [id, fencingToken] = [generateRandomId(), this.#pick([1, 2, 3])];
      isFresh = this.#random() < 0.6;
      await this.#everywhere(what, [one], async (it, i) => [
        await calls[what](it, i),
        await it.results.read(key, true),
      ]);
    }
  }

  /** All waiters poll, as they would have to, and then a second or two pass. */
  async #passTime(): Promise<void> {
    for (const process of [0, 1]) {
      const all = this.#waiting.filter((one) => one.process === process);
      if (all.length > 0) await this.#enqueue("poll", all);
    }
    passSeconds(this.#pick([1, 2, 2]));
    await this.#everywhere("time passes", [], async (_, i) => {
      await this.#stores[i].sweep?.();
    });
  }

  /** Runs a step on every store, and compares the results. */
  async #everywhere(what: string, senders: Request[], fn: Call): Promise<void> {
    const isResent = this.#random() < 0.25 && !NOT_RESENT.test(what) &&
      senders.every(({ permits, fencing }) => permits === 0 || !fencing);
    const step = `${what} ${senders.map(({ name }) => name)}`;
    this.trace.push(isResent ? `${step}, resent` : step);
    const waiting = this.#waiting.filter((one) => !senders.includes(one));
    const keys = [...new Set(senders.map(({ key }) => key))];
    if (keys.length === 0) keys.push(...this.#keys);
    const seen = [];
    clock.ms++;
    for (const [i, store] of this.#stores.entries()) {
      await store.prepare?.(WHEN_FULL.test(what));
      wire.isResending = isResent;
      const reply = await fn(store.seenBy[senders[0]?.process ?? 0], i);
      wire.isResending = false;
      seen.push({ reply, ...await this.#settle(what, i, keys, waiting) });
    }
    seen[0].states.forEach((state, i) => this.#states.set(keys[i], state));
    const compared = new Set(this.#compared);
    // The reply may have seen a short lease.
    if (seen[0].told.length > 0) compared.delete("retryAfterMs");
    const [expected, ...others] = seen.map(({ reply, told, states }) =>
      comparable([reply, told, states], compared)
    );
    this.trace.push(`  ${JSON.stringify(expected)}`);
    for (const [i, other] of others.entries()) {
      assertEquals(other, expected, `${this.#stores[i + 1].name} differs`);
    }
  }

  /** Lets those of `waiting` that were granted their lock find out, and returns the new state. */
  async #settle(
    what: string,
    store: number,
    keys: string[],
    waiting: Request[],
  ) {
    const [backend] = this.#stores[store].seenBy;
    const inspect = () =>
      Promise.all(keys.map((key) => backend.inspect(key).then(stateOf)));
    let states = await inspect();
    const told = [];
    for (const { name, leftMs } of states.flatMap(({ held }) => held)) {
      const one = waiting.find((each) => each.name === name);
      if (one === undefined) continue;
      const isShort = leftMs! < one.ttlMs;
      const owner = one.owners[store];
      if (one.kind === "polling") {
        assert(store === 0 || leftMs! <= 2_000, `${name} may be dead`);
      } else {
        assert(!isShort || !what.startsWith("release"), `${name} is alive`);
        await until(`${name} is notified`, () => grants.has(owner));
        assertEquals(grants.get(owner)!.leftMs, leftMs);
      }
      const mustPoll = isShort || one.kind === "polling";
      const [grant] = mustPoll ? await this.#poll([one], store) : [];
      told.push({ ...grant ?? grants.get(owner), granted: true });
      grants.delete(owner);
      if (mustPoll) states = await inspect();
    }
    return { told, states };
  }
}

function passSeconds(seconds: number): void {
  clock.ms += seconds * 1000 - clock.ms % 1000;
}

function claimed({ key, owners, ttlMs }: Request, store: number) {
  return { key, owner: owners[store], ttlMs };
}

function queueRequest(one: Request, store: number) {
  const { fencing, tickets } = one;
  return { ...claimed(one, store), fencing, ticket: tickets[store] };
}

async function withdraw(backend: Whole, one: Request, store: number) {
  backend.queue.withdraw(queueRequest(one, store));
  await (backend as Partial<Whole>).waitForDiscards?.();
}

function asAttempt(reply: object): unknown {
  return { ...reply, position: 0, leftMs: 0, isExternal: false };
}

function ifHeld(standing: { verdict: string }): unknown {
  return standing.verdict === "done" ? standing : standing.verdict;
}

function stateOf(entry: Entry) {
  const { owner, leftMs, fencingToken, resultMs, waiting = 0 } = entry;
  const held = (entry.holders ?? (owner ? [{ owner, leftMs }] : []))
    .map(({ owner, leftMs }) => ({ name: labelOf(owner)!, leftMs }))
    .sort((a, b) => a.name.localeCompare(b.name));
  const names = (entry.line ?? []).map(({ owner }) => labelOf(owner)!);
  assertEquals(waiting, names.length);
  const line = names.filter((name) => !name.endsWith("dead"));
  return { held, line, leftMs: owner && leftMs, fencingToken, resultMs };
}

/** Keeps the members in `names`, and rounds durations, which can differ slightly on Redis. */
function comparable(value: unknown, names: ReadonlySet<string>): unknown {
  return JSON.parse(JSON.stringify(value, function (name, member) {
    if (name !== "" && !Array.isArray(this) && !names.has(name)) return;
    if (member instanceof Error) throw member;
    const isDuration = name.endsWith("Ms") && member !== undefined;
    return isDuration ? Math.round(member / 500) * 500 : member;
  }));
}

/** Compares the replies to random debounced calls, which PostgreSQL doesn't have. */
async function compareDebouncing([here, redis]: Store[]): Promise<void> {
  const random = seededRandom(FIRST_SEED);
  const pick = <T>(all: T[]) => all[Math.floor(random() * all.length)];
  const [expected, actual] = [here, redis].map((it) => it.seenBy[0].debouncer);
  const calls: DebouncedCall[] = [];
  for (let step = 0; step < STEPS * COUNT; step++) {
    clock.ms += random() < 0.02 ? 20_000 : pick([0, 10, 100, 100, 300, 700]);
    await redis.prepare!(false);
    if (step === 0 || random() < 0.3) {
      const [key, waitMs] = ["calls", pick([200, 1_000])];
      calls.push({ key, waitMs, number: await expected.join(key, waitMs) });
      wire.isResending = random() < 0.25;
      assertEquals(await actual.join(key, waitMs), calls.at(-1)!.number);
    } else {
      const nextMs = pick([undefined, undefined, 0, 50, 900]);
      const call = { ...pick(calls.slice(-3)), nextMs };
      assertEquals(await actual.poll(call), await expected.poll(call));
    }
  }
}

/** Compares the replies to random fenced reads and writes. PostgreSQL has no such reads. */
async function compareFencedValues([here, redis]: Store[]): Promise<void> {
  const random = seededRandom(FIRST_SEED);
  const pick = <T>(all: T[]) => all[Math.floor(random() * all.length)];
  const [[expected], [actual]] = [here.seenBy, redis.seenBy];
  for (let step = 0; step < STEPS * COUNT; step++) {
    // After two long pauses, the token of a read has expired.
    clock.ms += pick([1, 1, 1, 1_001, 2_001, 50_000_001]);
    await redis.prepare!(false);
    const [key, fencingToken] = [pick(["a:value", "b:value"]), pick([1, 2, 3])];
    const ttlMs = pick([...DURATIONS, 170_000_000]);
    const write = { key, value: pick(["", "=", "1"]), fencingToken, ttlMs };
    const call = pick([
      (it: Whole): Promise<unknown> => it.readFenced(key, fencingToken),
      (it: Whole) => it.writeFenced(write),
    ]);
    wire.isResending = random() < 0.25;
    const where = `Seed ${FIRST_SEED}, step ${step} of the fenced values`;
    assertEquals(await call(actual), await call(expected), where);
  }
  wire.isResending = false;
}

test(
  "locks behave the same on Redis, on PostgreSQL and in memory()",
  async () => {
    await using closing = new AsyncDisposableStack();
    const stores = await startStores(closing);
    const queues = stores.flatMap(({ seenBy }) => seenBy.map((it) => it.queue));
    for (const queue of queues) {
      // A resent poll looks like a lost notification, which would make the queue subscribe again.
      if (queue instanceof Subscription) queue.recoverIfStalled = () => {};
      queue.subscribe({
        onSubscribed() {},
        onNotified: (grant) => void grants.set(grant.owner, grant),
        onForceReleased: (owner) => void forced.add(owner),
        onResync() {},
        onDisconnected() {},
        onClosed() {},
      });
      await until("the queue is subscribed", () => queue.isSubscribed);
    }
    for (let seed = FIRST_SEED; seed < FIRST_SEED + COUNT; seed++) {
      const schedule = new Schedule(stores, seed);
      await schedule.run().catch((cause) => {
        const trace = schedule.trace.slice(-24).join("\n");
        throw new Error(`Seed ${seed}: ${cause.message}\n${trace}`, { cause });
      });
    }
    await compareFencedValues(stores);
    await compareDebouncing(stores);
    for (const queue of queues) {
      (queue as Partial<typeof queue>)
        .unsubscribe?.();
    }
    await timersEnd();
  },
  { timeoutMs: 600_000 },
);
