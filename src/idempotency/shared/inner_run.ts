/**
 * Lets an inner wrapper run its work under the lock of the outer one.
 *
 * A time limit between the two can end the outer work while the inner one still runs. The outer
 * wrapper then has to keep its lock and store the inner result, or a retry would repeat the work.
 */

import type { WorkRun } from "./run.ts";

/** The place for the run of a wrapper inside this one. It usually stays empty. */
export class InnerRun<R> {
  /** A run that is in progress, or has a result to store. */
  #run: Promise<WorkRun<R>> | undefined;
  #isRunning = false;

  /** Whether an inner wrapper may start, because none has done the work or is doing it. */
  get isFree(): boolean {
    return this.#run === undefined;
  }

  get isRunning(): boolean {
    return this.#isRunning;
  }

  /** Records a run that has started, and resolves when it has finished. */
  async track(run: Promise<WorkRun<R>>): Promise<void> {
    this.#run = run;
    this.#isRunning = true;
    const { type } = await run;
    this.#isRunning = false;
    if (type !== "final") this.#run = undefined;
  }

  /** Waits for the inner run, and returns what the wrapper around it has to store. */
  async combineWith(outer: WorkRun<R>): Promise<WorkRun<R>> {
    const inner = await this.#run;
    if (inner?.type !== "final") return outer;
    if (outer.type !== "final") return inner;
    return { ...outer, keepMs: Math.max(outer.keepMs, inner.keepMs) };
  }
}
