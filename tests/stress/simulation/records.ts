/** What the checker records of each call, held lock and fault. */
import type { DistributedLock } from "../../../mod.ts";
import type { Client } from "./client.ts";
import type { Machine } from "./machine.ts";

/** A machine with its client. */
export interface Participant {
  readonly machine: Machine;
  readonly client: Client;
}

/** The lock that a caller requests. */
export interface Wanted {
  readonly keys: readonly string[];
  /** How many concurrent holders the lock allows. */
  readonly capacity: number;
  readonly ttlMs: number;
  readonly waitMs: number;
  readonly isRenewed: boolean;
  /** Whether the call can hold a key before it returns, for example the first of several keys. */
  readonly holdsMeanwhile: boolean;
  /** How many consecutive replies the call may wait for after `waitMs`. Default: 1. */
  readonly steps?: number;
  /** Whether the call resumes another caller's lock, and so inherits its fencing token. */
  readonly isResumed?: boolean;
}

/** A call that is trying to acquire a lock. */
export interface Call extends Wanted {
  readonly who: Participant;
  readonly startedAt: number;
  readonly pausedMs: number;
}

/** A lock, from the moment that its caller gets it until the caller gives it up. */
export interface Hold extends Wanted {
  readonly who: Participant;
  readonly lock: DistributedLock;
  /** The owner of each key. */
  readonly owners: readonly string[];
  /** Whether the lock was ever missing from the servers. */
  wasGone: boolean;
  /** Whether another owner had one of its keys while it was missing. */
  wasTaken: boolean;
  /** When the lease ends on the servers, as of the last check. */
  endsAt: number;
  /** Whether the caller has called `extend()`. */
  wasExtended: boolean;
}

/** When a fault started and ended. */
export interface Period {
  readonly from: number;
  /** `Infinity` until the fault is over. */
  to: number;
  /** Whether the library must recover from this fault, provided that it is the only one. */
  readonly isOrdinary: boolean;
}
