/** Replaces the globals and modules through which code could reach the real clock or network. */
import { createHash } from "node:crypto";
import { createRequire } from "node:module";
import type { Duplex } from "node:stream";

import type { Random } from "./random.ts";
import type { Machine } from "./machine.ts";

/** The machine that a program runs on. Its members can change, so they are read at each use. */
export interface Host {
  readonly machine: Machine;
  readonly random: Random;
  /** Opens a socket. */
  connect(port: number): Duplex;
}

/** The folder in which the tests' packages are installed. */
export const TESTS: URL = new URL("../../", import.meta.url);

/** Loads one of the tests' packages, or a built-in module, without any replacements. */
export const requireReal: (name: string) => unknown = createRequire(
  new URL("package.json", TESTS),
);

/** A timer with the interface of Node's timers. */
interface Timer {
  cancel(): void;
  ref(): Timer;
  unref(): Timer;
}

type Callback = (...args: unknown[]) => void;

/** Returns the simulated globals for a program on `host`, by name. */
export function globalsOf(host: Host): Record<string, unknown> {
  const timers = timersOf(host);
  const performance = { now: () => host.machine.now() };
  const createConnection = ({ port }: { port: number }) => host.connect(+port);
  const replaced: Record<string, object> = {
    "net": { createConnection },
    "perf_hooks": { performance },
    "timers/promises": { setTimeout: (ms = 1) => host.machine.wait(ms) },
  };
  const globals = {
    ...timers,
    performance,
    Date: like(Date, { now: () => host.machine.wall() }),
    Math: like(Math, { random: () => host.random.next() }),
    AbortSignal: like(AbortSignal, {
      timeout(ms: number) {
        const controller = new AbortController();
        host.machine.after(ms, () => controller.abort());
        return controller.signal;
      },
    }),
    crypto: {
      getRandomValues(bytes: Uint8Array) {
        const { next } = host.random;
        for (let i = 0; i < bytes.length; i++) bytes[i] = next() * 256;
      },
      // The real `digest()` would finish in real time, outside the simulated clock.
      subtle: {
        digest: (algorithm: string, bytes: Uint8Array) =>
          Promise.resolve(
            createHash(algorithm.replace("-", "")).update(bytes).digest(),
          ),
      },
    },
    require(name: string) {
      const members = replaced[name.replace(/^node:/, "")];
      const real = requireReal(name) as object;
      return members === undefined ? real : { ...real, ...members };
    },
  };
  return { ...globals, globalThis: like(globalThis, globals) };
}

/** Returns a view of `real` in which `members` override its own. */
function like<T extends object>(real: T, members: object): T {
  return new Proxy(real, {
    get: (_, name) =>
      Reflect.get(Object.hasOwn(members, name) ? members : real, name),
  });
}

function timersOf(host: Host) {
  const start = (ms: number, run: () => void, repeats = false): Timer => {
    const fire = () => {
      if (repeats) timer.cancel = host.machine.after(ms, fire);
      run();
    };
    const timer: Timer = {
      cancel: host.machine.after(ms, fire),
      ref: () => timer,
      unref: () => timer,
    };
    return timer;
  };
  const clear = (timer?: Timer) => timer?.cancel?.();
  return {
    setTimeout: (run: Callback, ms = 1, ...args: unknown[]) =>
      start(Math.max(1, ms), () => run(...args)),
    setInterval: (run: Callback, ms = 1) => start(Math.max(1, ms), run, true),
    setImmediate: (run: Callback, ...args: unknown[]) =>
      start(0, () => run(...args)),
    clearTimeout: clear,
    clearInterval: clear,
    clearImmediate: clear,
  };
}
