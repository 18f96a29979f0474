/** Decides what the interruptions of a schedule excuse. Nothing else can, because nothing fails. */
import type { Process } from "./worlds/world.ts";

/** How a kind of call can fail without being interrupted itself. A missing trait is false. */
export interface Traits {
  /** Whether it doesn't wait, so that it may find the lock taken. */
  readonly mayBeRefused?: boolean;
  /** Whether it may get the error of another call, whose run it shares or whose lock it resumes. */
  readonly inheritsErrors?: boolean;
}

/** What the rules need to know about a call. */
export interface Call {
  readonly name: string;
  readonly process: Process;
  readonly kind: Traits;
}

/** An error of a call. The library's errors have a code, and a loss also has a reason. */
export interface Failure extends Error {
  readonly code?: string;
  readonly reason?: string;
}

/** What an interruption may do to its target. A missing trait is false. */
export interface Effects {
  /** Whether the call may fail with this error. */
  readonly mayCause?: (error: Failure) => boolean;
  /** Whether it may end a run of `once()` or `runIdempotent()` without a stored result. */
  readonly maySpoilRun?: boolean;
  /** For a shutdown, which affects each call of the process: whether it spares the running work. */
  readonly shutdown?: "graceful" | "forced";
}

function isFromShutdown({ code, message, cause }: Failure): boolean {
  return code === "IDEMPOTENCY_UNAVAILABLE" ||
    `${message} ${cause}`.includes("releaseAll()");
}

/** The interruptions that have happened in one schedule. */
export class Excuses {
  readonly #all: (Effects & { readonly target: Call })[] = [];

  /** Records an action as it runs, or a time limit before its call starts. */
  add(target: Call, effects: Effects): void {
    this.#all.push({ ...effects, target });
  }

  /** Whether `process` has called `releaseAll()`. */
  isShutDown(process: Process): boolean {
    return this.#all.some(({ shutdown, target }) =>
      shutdown !== undefined && target.process === process
    );
  }

  /** Whether a graceful shutdown has affected `call`, and nothing else has. */
  isOnlyDrained(call: Call): boolean {
    const effects = this.#effectsOn(call);
    return effects.length > 0 &&
      effects.every(({ shutdown }) => shutdown === "graceful");
  }

  /** Whether the run of `call` may have ended without a stored result. */
  mayRunAgain(call: Call): boolean {
    return this.#effectsOn(call).some(({ maySpoilRun }) => maySpoilRun);
  }

  /** Whether `call` may get `error`. */
  mayFailWith(call: Call, error: Failure): boolean {
    const { kind, process } = call;
    if (kind.mayBeRefused && error.code === "LOCK_NOT_ACQUIRED") return true;
    if (this.isShutDown(process) && isFromShutdown(error)) return true;
    // The end of a run concerns all that share it, but each caller has its own signal and `waitMs`.
    const inherited = kind.inheritsErrors
      ? this.#all.filter(({ maySpoilRun }) => maySpoilRun)
      : [];
    return [...this.#effectsOn(call), ...inherited]
      .some(({ mayCause }) => mayCause?.(error));
  }

  #effectsOn(call: Call): Effects[] {
    return this.#all.filter(({ shutdown, target }) =>
      shutdown === undefined ? target === call : target.process === call.process
    );
  }
}
