/**
 * Finds out whether a server is behind with the commands of this process. A ping is a question
 * that changes nothing, and waits in the client behind all that was sent before it.
 */

import { type Backend, clockOf } from "../backend/backend.ts";
import { unlessAnswered } from "../backend/timeout.ts";
import type { Clock } from "../common/clock.ts";
import { callAsync, hasNoReply, isLasting } from "../common/errors.ts";
import { PING } from "../common/keys.ts";
import { type Usage, usageOf } from "../hold/usage.ts";

/** A ping is overdue if none is answered for so long, besides the round trip. */
export const OVERDUE_MS = 1_000;
/** How many calls, and how much time, lie between two pings of a server that keeps up. */
const PING_CALLS = 16;
const PING_MS = 250;

/** What became of a ping. */
export interface Pong {
  readonly tookMs: number;
  /** Why it has no answer, if it has none. */
  readonly error: Error | undefined;
  /** Whether it ends a silence so short that no call has timed out in it. */
  readonly endsPause?: boolean;
}

/** The calls since the last ping. */
interface Calls {
  count: number;
  readonly firstAt: number;
  lastAt: number;
}

/** The pings of one server. */
export class Pings {
  readonly #backend: Backend;
  readonly #clock: Clock;
  readonly #usage: Usage;
  readonly #onPong: (pong: Pong) => void;
  /** Stands for the pings under way. The first to end counts, as the others may be lost. */
  #underWay: { sentAt: number; callOff: () => void } | undefined;
  /** When the first ping was sent that came after the last answer. */
  #silentSince = Infinity;
  #isOverdue = false;
  /** Until when a silence is only a pause, if the server was found silent. */
  #pauseUntil = -Infinity;
  /** How many attempts were ahead of that ping. */
  #ahead = 1;
  /** How long the last ping took for each attempt ahead of it. */
  #eachMs = 0;
  #calls: Calls = { count: 0, firstAt: 0, lastAt: -Infinity };
  #roundTripMs: number | undefined;

  constructor(backend: Backend, onPong: (pong: Pong) => void) {
    this.#backend = backend;
    this.#clock = clockOf(backend);
    this.#usage = usageOf(backend);
    this.#onPong = onPong;
  }

  /** How long an answer takes if no other command is in its way. */
  get roundTripMs(): number {
    return this.#roundTripMs ?? this.#usage.fastestMs ?? 0;
  }

  set roundTripMs(ms: number) {
    this.#roundTripMs = ms;
  }

  /** When the last ping was sent, if it is still under way. */
  get sentAt(): number | undefined {
    return this.#underWay?.sentAt;
  }

  /**
   * Whether the server is behind for a call that waits `answerMs` for an answer. One that is
   * only busy is not: deferring would make no call quicker, and some slower.
   */
  isBehindFor(answerMs: number): boolean {
    if (!this.#isOverdue) return false;
    const now = this.#clock.now();
    const { heardAt, unanswered } = this.#usage;
    if (now - heardAt > OVERDUE_MS) {
      this.#pauseUntil = this.#silentSince + answerMs;
      return true;
    }
    const eachMs = Math.max(
      this.#eachMs,
      (now - this.#silentSince) / this.#ahead,
    );
    return unanswered * eachMs > answerMs;
  }

  /** Counts a call for `key` that finds many commands under way, and pings from time to time. */
  count(key: string): void {
    const now = this.#clock.now();
    // What was found before a break says nothing any more.
    if (now - this.#calls.lastAt > OVERDUE_MS) {
      this.#calls = { count: 0, firstAt: now, lastAt: now };
      this.#end(true);
      this.#eachMs = 0;
    }
    const calls = this.#calls;
    calls.lastAt = now;
    const isDue = ++calls.count >= PING_CALLS && now - calls.firstAt >= PING_MS;
    if (isDue && this.#underWay === undefined) this.send(key);
  }

  /** Pings the server that has `key`, and tells `onPong`. */
  send(key: string): void {
    const sentAt = this.#clock.now();
    const underWay = this.#underWay ??= { sentAt, callOff: this.#expect() };
    underWay.sentAt = sentAt;
    if (this.#silentSince === Infinity) {
      this.#silentSince = sentAt;
      this.#ahead = Math.max(1, this.#usage.unanswered);
    }
    this.#calls = { count: 0, firstAt: sentAt, lastAt: sentAt };
    void this.measure(key).then((pong) => {
      if (underWay !== this.#underWay) return;
      const endsPause = this.#clock.now() < this.#pauseUntil;
      this.#pauseUntil = -Infinity;
      this.#end(pong.error === undefined);
      // A pause says nothing about the speed of the server.
      this.#eachMs = endsPause ? 0 : pong.tookMs / this.#ahead;
      this.#onPong({ ...pong, endsPause });
    });
  }

  /** A ping that decides nothing. */
  async measure(key: string): Promise<Pong> {
    const sentAt = this.#clock.now();
    try {
      await callAsync(() => this.#backend.inquire({ key, owner: PING }));
    } catch (error) {
      // A refusal is an answer, too. Each call is to get its own.
      if (hasNoReply(error) && !isLasting(error)) {
        return { tookMs: this.#clock.now() - sentAt, error };
      }
    }
    this.#usage.heardAt = this.#clock.now();
    const tookMs = this.#usage.heardAt - sentAt;
    if (tookMs < this.roundTripMs) this.roundTripMs = tookMs;
    return { tookMs, error: undefined };
  }

  /** By a timer and not by the clock, as a process that was blocked has answers to read first. */
  #expect(): () => void {
    const limitMs = OVERDUE_MS + this.roundTripMs;
    const overdue = () => this.#isOverdue = true;
    return unlessAnswered(this.#clock, this.#clock.now(), limitMs, overdue);
  }

  /** No ping is under way any more. */
  #end(isAnswered: boolean): void {
    this.#underWay?.callOff();
    this.#underWay = undefined;
    if (isAnswered) this.#silentSince = Infinity;
    // A client with a time limit of its own may fail each ping before it is overdue.
    const silentMs = this.#clock.now() - this.#silentSince;
    this.#isOverdue = silentMs > OVERDUE_MS + this.roundTripMs;
  }
}
