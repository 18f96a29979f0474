/** Handles signals: they cancel the wait for the lock, and later are forwarded to the command. */

import { codeOf, SIGNALS } from "./command.ts";
import { ignoredSignals } from "./inherited.ts";
import process from "../system/process.ts";
import { hasTerminal, windows } from "../system/processes.ts";

/** How long to wait for our own SIGINT to kill lock-cli, before exiting normally. */
const INTERRUPT_MS = 200;
/** Whether lock-cli has received SIGINT. */
let isInterrupted = false;

/** The error with which a signal cancels the wait for the lock. */
export class Interruption extends Error {
  readonly signal: string;

  constructor(signal: string) {
    super(signal);
    this.signal = signal;
  }
}

/**
 * Exits the program. After Ctrl-C, lock-cli kills itself with SIGINT, because a calling shell
 * script would continue if it only exited with 130.
 */
export function exit(exitCode: number): void {
  const wasCancelled = isInterrupted && exitCode === codeOf("SIGINT");
  // On Windows, a process that kills itself exits with 1.
  if (!wasCancelled || windows || !hasTerminal()) process.exit(exitCode);
  process.removeAllListeners("SIGINT");
  setTimeout(() => process.exit(exitCode), INTERRUPT_MS);
  process.kill(process.pid, "SIGINT");
}

/** Listens to all signals that were not ignored when this program started. */
export class Signals {
  readonly #controller = new AbortController();
  #forward: ((signal: NodeJS.Signals) => void) | undefined;
  #resolveNext: (signal: NodeJS.Signals) => void = () => {};
  /** The first signal that arrived before the command was started. */
  first: NodeJS.Signals | undefined;

  constructor() {
    // These have to be ignored again. Node resets them at startup, and Deno at the first listener.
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

  /** Resolves with the next signal, if it arrives before the command is started. */
  next(): Promise<NodeJS.Signals> {
    return new Promise((resolve) => this.#resolveNext = resolve);
  }

  /** Aborts when the first signal arrives, which cancels the wait for the lock. */
  get waiting(): AbortSignal {
    return this.#controller.signal;
  }

  /** Sends all further signals to `forward`, starting with `first` if there is one. */
  forwardTo(forward: (signal: NodeJS.Signals) => void): void {
    this.#forward = forward;
    if (this.first !== undefined) forward(this.first);
  }
}
