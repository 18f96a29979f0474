/**
 * Defers new calls while a server is behind with its commands, and admits them as fast as it
 * answers. See docs/design/overload.md.
 */

import { type Backend, clockOf } from "../backend/backend.ts";
import { noAnswer, responseMs, unlessAnswered } from "../backend/timeout.ts";
import { onAbort, reasonOf } from "../common/aborts.ts";
import type { Clock } from "../common/clock.ts";
import type { Settings } from "../common/settings.ts";
import { watchForCut } from "../hold/cut.ts";
import { type Usage, usageOf, type WaitingCalls } from "../hold/usage.ts";
import { BEHIND_MS, Pings, type Pong } from "./pings.ts";

/** With fewer attempts under way, a call pays for none of this. */
const MANY = 16;
/** How long a round should take beyond the round trip, unless that is longer. */
const ROUND_MS = 200;
/** How many calls a round has at least. */
const LEAST = 8;
/** After so many rounds of that size in a row, it is not our commands that delay a ping. */
const LEAST_ROUNDS = 8;
/** The pause after a ping that has failed. */
const RETRY_MS = 100;

/** A call that has not sent anything yet. */
interface Call {
  readonly settings: Settings;
  readonly calledAt: number;
  readonly limitMs: number;
  readonly isCut: (error: unknown) => boolean;
}

/** Such a call, while it waits for one server. */
interface Deferred {
  readonly key: string;
  /** The end of its `waitMs`. */
  readonly until: number;
  /** From when on an answer might not reach it in time. */
  readonly lateAt: number;
  readonly isCut: (error: unknown) => boolean;
  readonly admit: () => void;
  readonly fail: (error: unknown) => void;
}

/** The rounds in which deferred calls are admitted. */
interface Rounds {
  /** How many calls the last one had room for. */
  size: number;
  /** The times of the last ones in a row that had the least size. */
  leastMs: number[];
  callOffPing: () => void;
}

/** The admissions of each backend: one, or one for each master of a Cluster. */
const all = new WeakMap<Backend, Map<string, Admission>>();

/**
 * Defers a new call for each server of its `keys` that is behind.
 *
 * @param limitMs After how long the call times out.
 * @returns `undefined` if it may be sent now. Otherwise a promise that resolves when it may.
 * @throws The signal's reason, as a rejection.
 * @throws {LockBackendError} As a rejection: `limitMs` is over, or `releaseAll()` was called.
 */
export function deferIfBehind(
  backend: Backend,
  keys: string | readonly string[],
  settings: Settings,
  limitMs: number,
): Promise<void> | undefined {
  const usage = usageOf(backend);
  if (usage.unanswered < MANY && usage.deferring === 0) return undefined;
  const clock = clockOf(backend);
  // Where timers end with a request, so would the rounds.
  if (backend.isLocal || clock.endsTimers) return undefined;
  const behind = serversBehind(backend, keys);
  const first = behind.next();
  if (first.done) return undefined;
  const isCut = watchForCut(backend);
  const call = { settings, calledAt: clock.now(), limitMs, isCut };
  return new Promise((resolve, reject) => {
    const goOn = ({ done, value } = behind.next()): void =>
      done ? resolve() : value.admission.defer(value.key, call, goOn, reject);
    goOn(first);
  });
}

/** The servers of `keys` that are behind when their turn comes, each with one of its keys. */
function* serversBehind(
  backend: Backend,
  keys: string | readonly string[],
): Generator<{ admission: Admission; key: string }, undefined> {
  const seen = new Set<Admission>();
  for (const key of typeof keys === "string" ? [keys] : keys) {
    const admission = admissionOf(backend, key);
    if (admission === undefined || seen.has(admission)) continue;
    seen.add(admission);
    if (admission.mustDefer(key)) yield { admission, key };
  }
}

function admissionOf(backend: Backend, key: string): Admission | undefined {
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
class Admission implements WaitingCalls {
  readonly #backend: Backend;
  readonly #clock: Clock;
  readonly #usage: Usage;
  readonly #pings: Pings;
  /** In the order of their arrival. */
  readonly #deferred = new Set<Deferred>();
  #rounds: Rounds | undefined;

  constructor(backend: Backend) {
    this.#backend = backend;
    this.#clock = clockOf(backend);
    this.#usage = usageOf(backend);
    this.#pings = new Pings(backend, (pong) => this.#nextRound(pong));
  }

  /** Whether a new call for `key` has to wait. Counts it, if many commands are under way. */
  mustDefer(key: string): boolean {
    if (this.#rounds !== undefined) return true;
    if (this.#usage.unanswered < MANY) return false;
    this.#pings.count(key);
    return this.#pings.isBehind;
  }

  /** Keeps a call until its round, then calls `admit`; or `fail` if it ends before. */
  defer(
    key: string,
    { settings: { signal, waitMs, ttlMs }, calledAt, limitMs, isCut }: Call,
    admit: () => void,
    fail: (error: unknown) => void,
  ): void {
    const backend = this.#backend;
    if (signal?.aborted) return fail(reasonOf(signal));
    try {
      this.#usage.join(this, key);
    } catch (error) {
      return fail(error);
    }
    const remove = () => {
      this.#deferred.delete(call);
      callOff();
      ignore?.();
    };
    const call: Deferred = {
      key,
      until: calledAt + waitMs,
      lateAt: calledAt + limitMs - responseMs(backend, ttlMs) / 2,
      isCut,
      admit() {
        remove();
        admit();
      },
      fail: (error) => {
        remove();
        fail(error);
        if (this.#deferred.size === 0) this.#endRounds();
      },
    };
    const why = "it has not answered earlier commands yet";
    const timeOut = () =>
      call.fail(noAnswer(backend, "acquire", key, limitMs, why));
    const now = this.#clock.now();
    const callOff = limitMs === Infinity
      ? () => {}
      : unlessAnswered(this.#clock, now, calledAt + limitMs - now, timeOut);
    const ignore = signal && onAbort(signal, () => call.fail(reasonOf(signal)));
    this.#deferred.add(call);
    if (this.#rounds === undefined) this.#beginRounds();
  }

  cancel(toError: (key: string) => Error): number {
    const calls = [...this.#deferred];
    for (const call of calls) call.fail(toError(call.key));
    return calls.length;
  }

  #beginRounds(): void {
    this.#usage.deferring++;
    this.#rounds = { size: LEAST, leastMs: [], callOffPing: () => {} };
    const { sentAt = -Infinity } = this.#pings;
    this.#pingIn(this.#rounds, sentAt + BEHIND_MS - this.#clock.now());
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
      const [{ key }] = this.#deferred;
      // A closed client may leave a ping unanswered.
      if (this.#backend.isClosed?.()) {
        return this.#admit(rounds, [...this.#deferred], 0);
      }
      this.#pingIn(rounds, BEHIND_MS);
      this.#pings.send(key);
    };
    rounds.callOffPing = this.#clock.setTimer(ping, Math.max(0, ms), true);
  }

  #nextRound(pong: Pong): void {
    const rounds = this.#rounds;
    if (rounds === undefined) return;
    this.#resize(rounds, pong);
    const { error } = pong;
    const now = this.#clock.now();
    // Those who would wait out an outage do that here.
    const ready = [...this.#deferred].filter(({ until, isCut }) =>
      error === undefined || !isCut(error) || now >= until
    );
    // The answers for those who are late would be wasted, and lead to clean-ups.
    const inTime = ready.filter(({ lateAt }) => now < lateAt);
    const late = ready.filter(({ lateAt }) => now >= lateAt).reverse();
    const chosen = new Set([...inTime, ...late].slice(0, rounds.size));
    const calls = ready.filter((call) => chosen.has(call));
    this.#admit(rounds, calls, error === undefined ? 0 : RETRY_MS);
  }

  /** Makes the next round larger or smaller, by how long the last one took. */
  #resize(rounds: Rounds, { tookMs, error }: Pong): void {
    const pings = this.#pings;
    if (rounds.size > LEAST) rounds.leastMs = [];
    else if (!error && rounds.leastMs.push(tookMs) === LEAST_ROUNDS) {
      // After a failover the server may be further away.
      pings.roundTripMs = Math.min(...rounds.leastMs.splice(0));
    }
    const { roundTripMs } = pings;
    const delayMs = Math.max(1, tookMs - roundTripMs);
    const room = Math.max(ROUND_MS, roundTripMs) / delayMs;
    const size = rounds.size * Math.min(Math.max(room, 1 / 2), 4);
    // Unless it is limited, it grows without end while nobody is ready.
    const most = Math.max(LEAST, this.#deferred.size);
    rounds.size = Math.min(Math.max(LEAST, Math.round(size)), most);
  }

  /** Lets `calls` go on, and pings behind them after `pauseMs`. */
  #admit(rounds: Rounds, calls: readonly Deferred[], pauseMs: number): void {
    rounds.callOffPing();
    for (const call of calls) call.admit();
    // After they were sent, so that no new call overtakes them.
    void Promise.resolve().then(() => {
      if (rounds !== this.#rounds) return;
      if (this.#deferred.size === 0) this.#endRounds();
      else this.#pingIn(rounds, pauseMs);
    });
  }
}
