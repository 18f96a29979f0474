/** One process on a machine of its own, with clocks that drift, and pauses that stop it. */
import type { Random } from "./random.ts";
import { EPOCH, type Timeline } from "./timeline.ts";

/** What waits for the end of a pause. */
interface Pending {
  readonly run: () => void;
  readonly isTimer: boolean;
}

/** How much faster or slower than the true time its clocks may run. */
const MOST_DRIFT = 0.005;

/** A machine. All of its code runs by `post()`, or follows from what does. */
export class Machine {
  readonly name: string;
  isDead = false;
  /** For how long it was paused or asleep in all, in milliseconds. */
  pausedMs = 0;
  /** Until when nothing reaches it or leaves it. */
  cutOffUntil = 0;
  /** When its wall clock was set forward, and by how many milliseconds. */
  readonly stepsForward: { readonly at: number; readonly ms: number }[] = [];
  /** The timers that are neither fired nor cancelled. */
  readonly timers: Set<{ readonly ms: number }> = new Set();
  /** Called when it has run something. */
  onRun: () => void = () => {};
  readonly #timeline: Timeline;
  readonly #rate: number;
  #sleptMs = 0;
  #wallAheadMs: number;
  /** Present during a pause. */
  #pending: Pending[] | undefined;

  constructor(name: string, timeline: Timeline, random: Random) {
    this.name = name;
    this.#timeline = timeline;
    this.#rate = 1 + MOST_DRIFT * (2 * random.next() - 1);
    this.#wallAheadMs = random.pick([0, 0, 40, -3_000, 60_000]);
  }

  /** Whether it can run code. */
  get isRunning(): boolean {
    return !this.isDead && this.#pending === undefined;
  }

  /** Its monotonic clock. */
  now(): number {
    return (this.#timeline.now - this.#sleptMs) * this.#rate;
  }

  /** Its wall clock. */
  wall(): number {
    const passedMs = this.#timeline.now * this.#rate;
    return Math.floor(EPOCH + passedMs + this.#wallAheadMs);
  }

  /** Calls `run` now, or after its pause. */
  post(run: () => void, isTimer = false): void {
    if (this.isDead) return;
    if (this.#pending !== undefined) {
      return void this.#pending.push({ run, isTimer });
    }
    run();
    this.onRun();
  }

  /**
   * Calls `run` after `ms` by its monotonic clock.
   *
   * @returns A function that cancels it.
   */
  after(ms: number, run: () => void): () => void {
    const timer = { ms };
    const dueAt = this.now() + ms;
    let cancel: () => void;
    const wait = () => {
      const leftMs = (dueAt - this.now()) / this.#rate;
      cancel = this.#timeline.after(leftMs, () => this.post(fire, ms > 0));
    };
    const fire = () => {
      if (!this.timers.has(timer)) return;
      // The machine has slept meanwhile.
      if (this.now() < dueAt - 0.001) return wait();
      this.timers.delete(timer);
      run();
    };
    this.timers.add(timer);
    wait();
    return () => {
      this.timers.delete(timer);
      cancel();
    };
  }

  /** Resolves after `ms` by its monotonic clock, or when `signal` aborts. */
  wait(ms: number, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
      const end = () => {
        cancel();
        signal?.removeEventListener("abort", end);
        resolve();
      };
      const cancel = this.after(ms, end);
      signal?.addEventListener("abort", end);
    });
  }

  /** Runs nothing for `ms`. During a sleep its monotonic clock stops, too. */
  async pause(ms: number, isSleep: boolean): Promise<void> {
    if (!this.isRunning) return;
    const pending = this.#pending = [] as Pending[];
    this.pausedMs += ms;
    await this.#timeline.pause(ms);
    if (isSleep) this.#sleptMs += ms;
    this.#pending = undefined;
    // As in every runtime, timers come before the answers that have arrived.
    pending.sort((a, b) => Number(b.isTimer) - Number(a.isTimer));
    for (const { run, isTimer } of pending) {
      this.#timeline.after(0, () => this.post(run, isTimer));
    }
  }

  /** Sets its wall clock forward, or back. */
  stepWall(ms: number): void {
    this.#wallAheadMs += ms;
    if (ms > 0) this.stepsForward.push({ at: this.#timeline.now, ms });
  }
}
