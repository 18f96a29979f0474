/** Describes the world of a schedule: two processes, and servers that never fail. */
import type { LockEvent } from "../../../../mod.ts";
import type { Backend } from "../../../../src/core/backend/backend.ts";
import type { Machine } from "../../simulation/machine.ts";
import type { Timeline } from "../../simulation/timeline.ts";
import type { AllModules } from "../program.ts";

/** How long a message travels, in milliseconds. */
export const LATENCY_MS = 0.25;

/** The names of the processes. Only the calls of A are interrupted. */
export const PROCESS_NAMES = ["A", "B"] as const;

/** A value for each process. */
export type Pair<T> = Readonly<Record<(typeof PROCESS_NAMES)[number], T>>;

/** One process, with the library that it has loaded. */
export interface Process extends AllModules {
  readonly machine: Machine;
  /** Its backend, which is the first argument of each call. */
  readonly on: Backend;
  /** Closes its client. */
  close(): void;
}

/** The servers and processes of one schedule. */
export interface World {
  readonly processes: Pair<Process>;
  /** Returns the remaining lease of each owner that holds `key`, in milliseconds. */
  leasesOn(key: string): Map<string, number>;
}

/** The option `onEvent` of a backend. */
export type OnEvent = (event: LockEvent) => void;

/** What a world gets from its schedule. */
export interface Surroundings {
  readonly timeline: Timeline;
  readonly machines: Pair<Machine>;
  /** Called after each command that a server has run. */
  readonly onChange: () => void;
  /** Observes process A. Process B has no observer, like most programs. */
  readonly onEvent: OnEvent;
}

/** Creates a world without any locks. */
export type OpenWorld = (surroundings: Surroundings) => Promise<World>;
