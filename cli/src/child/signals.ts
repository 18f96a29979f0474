/** Handles signals: they cancel the wait for the lock, and later are forwarded to the command. */

import { codeOf, SIGNALS } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "../process.ts";
import { hasTerminal } from "./processes.ts";

/** How long SIGINT may take to end this program. */
const INTERRUPT_MS = 200;
/** Whether a SIGINT has come. */
let isInterrupted = false;

/** The reason for the end of the waiting: a signal. */
export class Interruption extends Error {
  readonly signal: string;

  constructor(signal: string) {
    super(signal);
    this.signal = signal;
  }
}

/**
 * Ends the program. After Ctrl-C it dies of SIGINT. If it only exited with 130, the
 * calling shell script would continue.
 */
export function exit(exitCode: number): void {
  const wasCancelled = isInterrupted && exitCode === codeOf("SIGINT");
  if (!wasCancelled || !hasTerminal()) process.exit(exitCode);
  process.removeAllListeners("SIGINT");
  setTimeout(() => process.exit(exitCode), INTERRUPT_MS);
  process.kill(process.pid, "SIGINT");
}

/** Listens to all signals that were not ignored when this program started. */
export class Signals {
  readonly #controller = new AbortController();
  #forward: ((signal: NodeJS.Signals) => void) | undefined;
  #resolveNext: (signal: NodeJS.Signals) => void = () => {};
  /** The first signal that came before the command was started. */
  first: NodeJS.Signals | undefined;

  constructor() {
    // Ignored again, as Node resets them at the start, and Deno with the first listener.
    for (const signal of ignoredSignals) process.on(signal, () => {});
    for (const signal of SIGNALS) {
      process.on(signal, () => {
        if (signal === "SIGINT") isInterrupted = true;
        if (this.#forward !== undefined) return this.#forward(signal);
        this.#resolveNext(signal);
        this.first ??= signal;
        this.#controller.abort(new Interruption(signal));
      });
    }
  }

  /** Resolves with the next signal before the command is started. */
  next(): Promise<NodeJS.Signals> {
    return new Promise((resolve) => this.#resolveNext = resolve);
  }

  /** Aborts with the first signal, to end the waiting. */
  get waiting(): AbortSignal {
    return this.#controller.signal;
  }

  /** Passes signals to `pass` from now on. */
  forwardTo(forward: (signal: NodeJS.Signals) => void): void {
    this.#forward = forward;
    if (this.first !== undefined) forward(this.first);
  }
}
