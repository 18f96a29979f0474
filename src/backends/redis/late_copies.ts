/**
 * Removes locks that a late copy of a command has acquired for nobody.
 *
 * A client that reconnects sends its commands again, and the network may deliver the first
 * copy after the second. If the lock was released meanwhile, the first copy acquires it. So
 * a hold whose request may have been sent twice is released a few more times after its end.
 */

import type { Port } from "../../clients/port.ts";
import { systemClock } from "../../core/common/clock.ts";

/** How often, and how many times, to release it again. */
const PAUSE_MS = 1_000;
const TIMES = 8;
/** How many requests to remember. Those of locks that are never released stay. */
const MOST = 1_000;

/** A request that may arrive again. */
interface Expected {
  /** Releases what it has locked. */
  readonly release: () => Promise<unknown>;
  /** Stops doing that. Present after the end of the hold. */
  callOff: (() => void) | undefined;
  /** The last release, until it is answered. */
  underWay: Promise<unknown> | undefined;
  /** How many releases by its holder have no answer yet. */
  releases: number;
}

/** The requests of one client that may arrive again. */
export class LateCopies {
  readonly #port: Port;
  /** By owner and key. */
  readonly #expected = new Map<string, Expected>();

  constructor(port: Port) {
    this.#port = port;
  }

  /** Whether no copy is expected. */
  get isEmpty(): boolean {
    return this.#expected.size === 0;
  }

  /** Whether a copy of the request for `name` is expected. */
  has(name: string): boolean {
    return this.#expected.has(name);
  }

  /** The request for `name` may have been sent twice. */
  expect(name: string, release: () => Promise<unknown>): void {
    const underWay = this.callOff(name);
    const [first] = this.#expected.keys();
    if (this.#expected.size >= MOST) {
      this.callOff(first);
      this.#expected.delete(first);
    }
    const callOff = undefined;
    this.#expected.set(name, { release, callOff, underWay, releases: 0 });
  }

  /** The hold is over: what comes from here on acquires the lock for nobody. */
  end(name: string): void {
    const expected = this.#expected.get(name);
    if (expected === undefined || expected.callOff !== undefined) return;
    let times = 0;
    const wait = () => {
      expected.callOff = systemClock.setTimer(again, PAUSE_MS);
    };
    const again = () => {
      // One step after the last, when that is answered.
      if (this.#port.isClosed?.() || times++ === TIMES) {
        return void this.#expected.delete(name);
      }
      // The last may only wait for its turn in a busy client. If it is lost, one more is sent.
      const isBehind = expected.underWay !== undefined && times < TIMES;
      if (expected.releases > 0 || isBehind) return wait();
      const done = () => {
        if (expected.underWay === underWay) expected.underWay = undefined;
      };
      const underWay = expected.release().then(done, done);
      expected.underWay = underWay;
      wait();
    };
    wait();
  }

  /** Sends nothing until `releasing` is over: it would find the lock gone, and call it lost. */
  pauseFor(name: string, releasing: Promise<unknown>): void {
    const expected = this.#expected.get(name);
    if (expected === undefined) return;
    const done = () => void expected.releases--;
    expected.releases++;
    releasing.then(done, done);
  }

  /**
   * The same owner asks for the lock again. A copy may still come after that.
   *
   * @returns The release under way, if there is one. By another connection it could arrive
   * after the request, so that has to wait.
   */
  callOff(name: string): Promise<unknown> | undefined {
    const expected = this.#expected.get(name);
    expected?.callOff?.();
    if (expected !== undefined) expected.callOff = undefined;
    return expected?.underWay;
  }
}

const all = new WeakMap<Port, LateCopies>();

/** The requests of the client behind `port` that may arrive again. */
export function lateCopiesOf(port: Port): LateCopies {
  let copies = all.get(port);
  if (copies === undefined) all.set(port, copies = new LateCopies(port));
  return copies;
}
