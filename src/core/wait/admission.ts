/** Keeps the calls that wait for one server to catch up, and admits them as fast as it answers. */

import { type Backend, clockOf } from "../backend/backend.ts";
import type { Clock } from "../common/clock.ts";
import { type Usage, usageOf, type WaitingCalls } from "../hold/usage.ts";
import { OVERDUE_MS, Pings, type Pong } from "./pings.ts";
import { RoundSize } from "./round_size.ts";

/** With fewer attempts under way, a call pays for none of this. */
export const MANY = 16;
/** The pause after a ping that has failed. */
const RETRY_MS = 100;

/** A call that has not sent anything yet. */
export interface Deferred {
  readonly key: string;
  /** The end of its `waitMs`. */
  readonly until: number;
  /** How long after that it waits for an answer. */
  readonly answerMs: number;
  readonly isCut: (error: unknown) => boolean;
  readonly admit: () => void;
  /** Lets it time out now. */
  readonly giveUp: () => void;
  readonly fail: (error: unknown) => void;
}

/** The rounds in which deferred calls are admitted. */
interface Rounds {
  readonly size: RoundSize;
  /** The round under way, with the time of the ping ahead of it once that is answered. */
  current?: { aheadMs?: number } | undefined;
  callOffPing: () => void;
}

/** The admissions of each backend: one, or one for each master of a Cluster. */
const all = new WeakMap<Backend, Map<string, Admission>>();

/** That of the server which has `key`, if it is known which that is. */
export function admissionOf(
  backend: Backend,
  key: string,
): Admission | undefined {
  const master = backend.masterOf ? backend.masterOf(key) : "";
  // If masters can't be told apart, one that hangs would hold up the calls for all.
  if (master === undefined) return undefined;
  let admissions = all.get(backend);
  if (admissions === undefined) all.set(backend, admissions = new Map());
  let admission = admissions.get(master);
  if (admission === undefined) {
    admissions.set(master, admission = new Admission(backend));
  }
  return admission;
}

/** The calls that wait for one server to catch up. */
export class Admission implements WaitingCalls {
  readonly #backend: Backend;
  readonly #clock: Clock;
  readonly #usage: Usage;
  readonly #pings: Pings;
  /** In the order of their arrival. */
  readonly #deferred = new Set<Deferred>();
  #rounds: Rounds | undefined;
  /** What pings ask for. Not always the same, as a proxy may hide that one shard hangs. */
  #lastKey = "";

  constructor(backend: Backend) {
    this.#backend = backend;
    this.#clock = clockOf(backend);
    this.#usage = usageOf(backend);
    this.#pings = new Pings(backend, (pong) => this.#nextRound(pong));
  }

  /** Whether a new call for `key` has to wait. Counts it, if many commands are under way. */
  mustDefer(key: string, answerMs: number): boolean {
    if (this.#rounds !== undefined) return true;
    if (this.#usage.unanswered < MANY) return false;
    this.#pings.count(key);
    return this.#pings.isBehindFor(answerMs);
  }

  /** Keeps `call` until its round. */
  add(call: Deferred): void {
    this.#usage.join(this, call.key);
    this.#deferred.add(call);
    this.#lastKey = call.key;
    if (this.#rounds === undefined) this.#beginRounds();
  }

  /** Forgets a call that has ended. */
  remove(call: Deferred): void {
    this.#deferred.delete(call);
    if (this.#deferred.size === 0) this.#endRounds();
  }

  cancel(toError: (key: string) => Error): number {
    const calls = [...this.#deferred];
    for (const call of calls) call.fail(toError(call.key));
    return calls.length;
  }

  #beginRounds(): void {
    this.#usage.deferring++;
    this.#rounds = { size: new RoundSize(this.#pings), callOffPing: () => {} };
    const { sentAt = -Infinity } = this.#pings;
    this.#pingIn(this.#rounds, sentAt + OVERDUE_MS - this.#clock.now());
  }

  #endRounds(): void {
    if (this.#rounds === undefined) return;
    this.#usage.deferring--;
    this.#rounds.callOffPing();
    this.#rounds = undefined;
  }

  /** Pings after `ms`, and again and again until one ends, as a ping may be lost. */
  #pingIn(rounds: Rounds, ms: number): void {
    const ping = () => {
      // A closed client may leave a ping unanswered.
      if (this.#backend.isClosed?.()) {
        return this.#admit(rounds, [...this.#deferred], 0);
      }
      this.#pingIn(rounds, OVERDUE_MS);
      this.#pings.send(this.#lastKey);
    };
    rounds.callOffPing = this.#clock.setTimer(ping, Math.max(0, ms), true);
  }

  #nextRound({ tookMs: behindMs, error, endsPause }: Pong): void {
    const rounds = this.#rounds;
    if (rounds === undefined) return;
    if (error !== undefined) return this.#admitAfter(error, rounds);
    const { size, current } = rounds;
    if (current !== undefined) {
      size.after({ aheadMs: current.aheadMs, behindMs }, this.#deferred.size);
    }
    const next: Rounds["current"] = rounds.current = {};
    const now = this.#clock.now();
    if (endsPause) {
      // Single attempts have no time for the rounds to grow, and are not repeated.
      size.set([...this.#deferred].filter(({ until }) => until <= now).length);
    }
    const { calls, hopeless } = choose(
      this.#deferred,
      size.calls,
      now,
      endsPause ? 0 : behindMs,
    );
    // The server has caught up, and these would keep the rounds from ending.
    if (size.hasRoom) { for (const call of hopeless) call.giveUp(); }
    if (calls.length > 0 && calls.length < this.#deferred.size) {
      void this.#pings.measure(calls[0].key).then(({ tookMs }) => {
        next.aheadMs = tookMs;
      });
    }
    this.#admit(rounds, calls, 0);
  }

  /** A ping has failed. Those who would wait out an outage do that here. */
  #admitAfter(error: Error, rounds: Rounds): void {
    rounds.size.reset();
    rounds.current = undefined;
    const now = this.#clock.now();
    const ready = [...this.#deferred].filter(({ until, isCut }) =>
      !isCut(error) || now >= until
    );
    const chosen = new Set(choose(ready, rounds.size.calls, now, 0).calls);
    // A client may take a minute to fail, and they might wait for many of those.
    const isAway = this.#backend.disconnected?.() !== undefined;
    const calls = ready.filter((call) =>
      chosen.has(call) || isAway && now < call.until
    );
    this.#admit(rounds, calls, RETRY_MS);
  }

  /** Lets `calls` go on, and pings behind them after `pauseMs`. */
  #admit(rounds: Rounds, calls: readonly Deferred[], pauseMs: number): void {
    rounds.callOffPing();
    for (const call of calls) {
      this.#deferred.delete(call);
      call.admit();
    }
    // After they were sent, so that no new call overtakes them.
    void Promise.resolve().then(() => {
      if (rounds !== this.#rounds) return;
      if (this.#deferred.size === 0) this.#endRounds();
      else this.#pingIn(rounds, pauseMs);
    });
  }
}

/**
 * The `count` of `all` that go next, in their order; and if that leaves only calls whose answers
 * would come too late, those. One that times out under way costs more than one that succeeds.
 *
 * @param pingMs How long an answer takes.
 */
function choose(
  all: Iterable<Deferred>,
  count: number,
  now: number,
  pingMs: number,
): { calls: Deferred[]; hopeless: Deferred[] } {
  const seen: Deferred[] = [];
  const inTime: Deferred[] = [];
  const late: Deferred[] = [];
  const hopeless: Deferred[] = [];
  for (const call of all) {
    if (inTime.length === count) return { calls: inTime, hopeless: [] };
    seen.push(call);
    const leftMs = call.until + call.answerMs - now;
    if (leftMs > Math.min(4 * pingMs, call.answerMs / 2)) inTime.push(call);
    // With less than nothing left, the process was blocked, and the call is given more.
    else (leftMs > 2 * pingMs || leftMs < 0 ? late : hopeless).push(call);
  }
  const chosen = new Set([...inTime, ...late.reverse()].slice(0, count));
  const isRest = chosen.size === inTime.length + late.length;
  const calls = seen.filter((call) => chosen.has(call));
  return { calls, hopeless: isRest ? hopeless : [] };
}
