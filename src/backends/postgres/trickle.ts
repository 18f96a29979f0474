/**
 * Limits how many background statements a pool gets concurrently, so that an overload of clean-ups
 * doesn't hold up renewals.
 */

import type { Registry } from "../../core/hold/registry.ts";
import { systemClock, within } from "../../core/util/clock.ts";

/** How many may be under way. Withdrawals for one key take about a millisecond each. */
const MOST = 100;
/** The same while no lock is held. New calls have to get through within their time limit. */
const MOST_IF_IDLE = 1_000;
/** After how long one makes room without an answer, as its connection may be dead. */
const SILENT_MS = 1_000;

/** The background statements of one client, which are sent in their order. */
export class Trickle {
  readonly #registry: Pick<Registry, "holdsAny" | "isClosed">;
  readonly #waiting: (() => void)[] = [];
  #underWay = 0;

  constructor(registry: Pick<Registry, "holdsAny" | "isClosed">) {
    this.#registry = registry;
  }

  /** The result of `statement`, which is called at once if there is room. */
  send<T>(statement: () => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      const send = () => statement().then(resolve, reject);
      const makeRoom = () => {
        this.#underWay--;
        this.#sendNext();
      };
      this.#waiting.push(() => {
        this.#underWay++;
        within(systemClock, SILENT_MS, send).then(makeRoom, makeRoom);
      });
      this.#sendNext();
    });
  }

  /** A client that is about to be closed finishes only what it was given by then. */
  get #maySendAll(): boolean {
    const isFew = this.#underWay + this.#waiting.length <= MOST_IF_IDLE;
    return (isFew || this.#registry.isClosed) && !this.#registry.holdsAny();
  }

  #sendNext(): void {
    const room = this.#maySendAll ? Infinity : MOST - this.#underWay;
    for (const send of this.#waiting.splice(0, room)) send();
  }
}
