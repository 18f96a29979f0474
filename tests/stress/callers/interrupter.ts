/** Follows process A from point to point, and starts each planned action when its point comes. */
import { setImmediate } from "node:timers";

import { Machine } from "../simulation/machine.ts";
import type { Timeline } from "../simulation/timeline.ts";
import type { Director, Listener } from "./director.ts";
import type { PlannedAction, Point } from "./interruptions.ts";

/** An action that another schedule can add to this one. */
export interface Candidate {
  readonly action: PlannedAction;
  /** Whether no time has passed since the last interruption took effect. */
  readonly isImmediate: boolean;
  readonly isInListener: boolean;
}

/** What to do at the points of a run. */
export interface Plan {
  /** The actions, in the order of their points. */
  readonly actions: readonly PlannedAction[];
  /** Whether the points between microtasks also yield candidates. */
  readonly listsMicrotasks: boolean;
}

/**
 * No runtime tells whether more microtasks are queued. But the library often reads the clock, so its
 * microtasks count as over after this many turns in which it hasn't.
 */
const QUIET_TURNS = 10;
/** The listeners through which a time limit takes effect. */
const AT_TIME_LIMIT: readonly Listener[] = ["signal", "event refused"];

/** A machine that shows whether its code is still busy. */
export class WatchedMachine extends Machine {
  /** How often its monotonic clock has been read. */
  clockReads = 0;

  override now(): number {
    this.clockReads++;
    return super.now();
  }
}

/** The points of one run. */
export class Interrupter {
  /** The actions that were possible after the last planned one. */
  readonly candidates: Candidate[] = [];
  /** The planned actions whose points haven't come yet. */
  readonly pending: PlannedAction[];
  readonly #timeline: Timeline;
  readonly #machine: WatchedMachine;
  readonly #director: Director;
  readonly #listsMicrotasks: boolean;
  #steps = 0;
  /** When the last interruption took effect. */
  #interruptedAt: number | undefined;

  /** Starts to follow the timers and replies of `machine`, and the listeners of `director`. */
  constructor(
    timeline: Timeline,
    machine: WatchedMachine,
    director: Director,
    { actions, listsMicrotasks }: Plan,
  ) {
    this.pending = [...actions];
    this.#timeline = timeline;
    this.#machine = machine;
    this.#director = director;
    this.#listsMicrotasks = listsMicrotasks;
    machine.onRun = () => this.#afterTimerOrReply();
    director.onListener = (listener) => this.#inListener(listener);
  }

  #afterTimerOrReply(): void {
    const step = this.#steps++;
    if (this.#listsMicrotasks || this.pending.some((it) => it.step === step)) {
      this.#followMicrotasks(step);
    }
    setImmediate(() => {
      const point = { step, microtasks: "all" } as const;
      this.#startActionsAt(point);
      this.#listCandidatesAt(point);
      this.#director.checker.checkHolders();
    });
  }

  #inListener(listener: Listener): void {
    if (AT_TIME_LIMIT.includes(listener)) {
      this.#interruptedAt = this.#timeline.now;
    }
    const point = { step: this.#steps++, microtasks: 0 };
    this.#startActionsAt(point);
    this.#listCandidatesAt(point, { isInListener: true });
  }

  /** Visits a point now, and another one in each turn of the microtask queue. */
  #followMicrotasks(step: number): void {
    let quietTurns = 0;
    let knownReads: number | undefined;
    const visit = (microtasks: number) => {
      const isQuiet = this.#machine.clockReads === knownReads;
      quietTurns = isQuiet ? quietTurns + 1 : 0;
      this.#startActionsAt({ step, microtasks });
      if (this.#listsMicrotasks) this.#listCandidatesAt({ step, microtasks });
      knownReads = this.#machine.clockReads;
      if (quietTurns < QUIET_TURNS) queueMicrotask(() => visit(microtasks + 1));
    };
    visit(0);
  }

  #startActionsAt({ step, microtasks }: Point): void {
    const { pending } = this;
    while (pending[0]?.step === step && pending[0].microtasks === microtasks) {
      const { target, name } = pending.shift()!;
      this.#interruptedAt = this.#timeline.now;
      this.#director.startAction(target, name);
    }
  }

  #listCandidatesAt(point: Point, { isInListener = false } = {}): void {
    // The search adds actions in the order of their points, so that it runs each schedule once.
    if (this.pending.length > 0) return;
    const isImmediate = this.#timeline.now === this.#interruptedAt;
    for (const possible of this.#director.listActions()) {
      const action = { ...possible, ...point };
      this.candidates.push({ action, isImmediate, isInListener });
    }
  }
}
