/** Hands background statements to a pool little by little, so that renewals get in between. */

import { systemClock, within } from "../../core/common/clock.ts";

/** How many may be under way. Withdrawals for one key take about a millisecond each. */
const MOST = 100;
/** After how long one makes room without an answer, as its connection may be dead. */
const SILENT_MS = 1_000;

/** The background statements of one client, which are sent in their order. */
export class Trickle {
  readonly #holdsLocks: () => boolean;
  readonly #waiting: (() => void)[] = [];
  #underWay = 0;

  /**
   * @param holdsLocks Whether there may be renewals. If not, nothing is kept back: the client
   * may be about to be closed, and finishes only what it was given.
   */
  constructor(holdsLocks: () => boolean) {
    this.#holdsLocks = holdsLocks;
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

  #sendNext(): void {
    const room = this.#holdsLocks() ? MOST - this.#underWay : Infinity;
    for (const send of this.#waiting.splice(0, room)) send();
  }
}
