/** Runs the calls and the actions of one schedule, and passes their errors to the checker. */
import type { LockEvent } from "../../../mod.ts";
import type { Timeline } from "../simulation/timeline.ts";
import { ACTION_NAMES, type ActionName, ACTIONS } from "./actions.ts";
import { Caller, type Role, type Stage } from "./caller.ts";
import { KINDS } from "./calls.ts";
import type { Checker } from "./checker.ts";
import type { Failure } from "./excuses.ts";
import { LIMITS, type TimeLimit } from "./interruptions.ts";
import { type Scenario, TARGETS } from "./scenarios.ts";
import { type Pair, type Process, PROCESS_NAMES } from "./worlds/world.ts";

/** Code of the program that the library calls: the work, an abort listener, or `onEvent`. */
export type Listener = "callback" | "signal" | `event ${LockEvent["type"]}`;

/** The time for connecting, before the first call. */
export const START_MS = 20;

/** Starts the calls and actions of one schedule, and knows which are still running. */
export class Director implements Stage {
  readonly checker: Checker;
  readonly processes: Pair<Process>;
  readonly targets: Caller[] = [];
  /** The caller of each call or action that is in progress. */
  readonly running: Caller[] = [];
  /** Called inside each listener of process A. */
  onListener: (listener: Listener) => void = () => {};
  readonly #timeline: Timeline;

  constructor(timeline: Timeline, processes: Pair<Process>, checker: Checker) {
    this.#timeline = timeline;
    this.processes = processes;
    this.checker = checker;
  }

  /** Sets a timer for each call of `scenario`, and gives the targets their time limits. */
  plan(scenario: Scenario, timeLimits: readonly TimeLimit[]): void {
    for (const processName of PROCESS_NAMES) {
      const process = this.processes[processName];
      scenario[processName].forEach(({ kind, atMs, workMs }, index) => {
        const name = `${processName}${index + 1}`;
        const role = { name, process, kind: KINDS[kind], workMs };
        const own = timeLimits.filter(({ target }) => target === name);
        this.#planCall(role, atMs, own);
      });
    }
  }

  #planCall(role: Role, atMs: number, timeLimits: readonly TimeLimit[]): void {
    const limits = Object.fromEntries(timeLimits.map((it) => [it.name, it.ms]));
    const caller = new Caller(this, { ...role, limits });
    for (const { name } of timeLimits) {
      this.checker.excuses.add(caller, LIMITS[name]);
    }
    caller.process.machine.after(START_MS + atMs, () => {
      if (TARGETS.includes(caller.name)) this.targets.push(caller);
      this.#start(caller);
    });
  }

  startCall(role: Role): void {
    this.#start(new Caller(this, role));
  }

  #start(caller: Caller): void {
    void this.#track(
      caller,
      () => caller.kind.run(caller),
      (error) => this.checker.checkError(caller, error),
    ).then(() => this.#timeline.trace(() => `${caller.name} has ended`));
  }

  /** Returns the actions that are possible now. There are none after the last call has ended. */
  listActions(): { target: string; name: ActionName }[] {
    if (this.running.length === 0) return [];
    return this.targets.flatMap((caller) =>
      ACTION_NAMES.filter((name) => ACTIONS[name].isPossible(caller))
        .map((name) => ({ target: caller.name, name }))
    );
  }

  /** Starts an action on the call with the name `target`. */
  startAction(target: string, name: ActionName): void {
    const caller = this.targets.find((it) => it.name === target)!;
    this.#timeline.trace(() => `>>> ${name} on ${target}`);
    this.checker.excuses.add(caller, ACTIONS[name]);
    void this.#track(
      caller,
      () => ACTIONS[name].run(caller),
      (error) => this.checker.checkErrorOfAction(caller, error),
    );
  }

  enterListener(caller: Caller, listener: Listener): void {
    this.#timeline.trace(() => `${listener} of ${caller.name}`);
    if (caller.process === this.processes.A) this.onListener(listener);
  }

  /** Marks the place where the library has called `onEvent` of process A. */
  enterOnEvent({ type, key }: LockEvent): void {
    this.#timeline.trace(() => `event ${type} of ${key}`);
    this.onListener(`event ${type}`);
  }

  /** Calls `run` synchronously, because an action has to happen exactly at its point. */
  async #track(
    caller: Caller,
    run: () => unknown,
    onError: (error: Failure) => void,
  ): Promise<void> {
    this.running.push(caller);
    try {
      await run();
    } catch (error) {
      this.#timeline.trace(() => `${caller.name} gets ${error}`);
      onError(error as Failure);
    }
    this.running.splice(this.running.indexOf(caller), 1);
  }
}
