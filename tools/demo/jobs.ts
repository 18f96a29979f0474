/** What a worker of the demo does with the lock, whether it is a process or a task. */
import { setTimeout as sleep } from "node:timers/promises";

import {
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";

/** The lease in seconds, which is the longest time that a crashed holder can block the others. */
export const TTL = 2;

/** An event that a worker reports. `at` is on the wall clock, which all workers share. */
export type Report =
  | { type: "waiting"; at: number }
  | { type: "acquired"; at: number; holdMs: number }
  | { type: "released" | "lost"; at: number }
  | { type: "refused"; at: number; retryAfterMs?: number | undefined };

/** A command for a worker: acquire the lock and hold it for `holdMs`, or stop. */
export type Command = { waitMs: number; holdMs: number } | "stop";

/** What a worker needs to run its jobs. */
export interface JobContext {
  on: LockTarget;
  key: string;
  name: string;
  /** Appends to the log that all workers share, which puts their events in one order. */
  appendToLog(entry: string): Promise<unknown>;
  report(report: Report): void;
}

/** Runs the jobs of one worker, one after the other. */
export class JobRunner {
  readonly #context: JobContext;
  readonly #stop = new AbortController();
  #jobs = Promise.resolve();
  #isKilled = false;

  constructor(context: JobContext) {
    this.#context = context;
  }

  /** Resolves when all jobs so far have finished. "stop" ends them early. */
  run(command: Command): Promise<void> {
    if (command === "stop") this.#stop.abort();
    else {
      const { waitMs, holdMs } = command;
      this.#jobs = this.#jobs.then(() => this.#runJob(waitMs, holdMs));
    }
    return this.#jobs;
  }

  /**
   * Simulates SIGKILL for a task. A holder never releases the lock, and reports nothing more. A
   * waiter has to cancel its wait, because it would otherwise acquire the lock.
   */
  kill(): void {
    this.#isKilled = true;
    this.#stop.abort();
  }

  async #runJob(waitMs: number, holdMs: number): Promise<void> {
    const { on, key, name, appendToLog, report } = this.#context;
    const { signal } = this.#stop;
    if (signal.aborted) return;
    if (waitMs > 0) {
      await appendToLog(`waiting ${name}`);
      report({ type: "waiting", at: Date.now() });
    }
    // Renewal is off, because a task that simulates a crash would still renew its lock.
    const options = { ttl: TTL, label: name, autoExtend: false };
    try {
      await withLock(on, key, async (lock) => {
        const at = Date.now();
        await appendToLog(`acquired ${name}`);
        report({ type: "acquired", at, holdMs });
        await sleep(holdMs, undefined, { signal }).catch(() => {});
        if (this.#isKilled) await new Promise(() => {});
        // This throws if the worker was paused for longer than the ttl.
        lock.assertHeld();
        await appendToLog(`released ${name}`);
        report({ type: "released", at: Date.now() });
      }, { ...options, waitMs, signal });
    } catch (error) {
      const at = Date.now();
      if (error instanceof LockNotAcquiredError) {
        report({ type: "refused", at, retryAfterMs: error.retryAfterMs });
      } else if (error instanceof LockLostError) {
        await appendToLog(`lost ${name}`);
        report({ type: "lost", at });
      } else if (error !== signal.reason) throw error;
    }
  }
}
