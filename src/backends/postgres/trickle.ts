/** Hands background statements to a pool little by little, so that renewals get in between. */

import { systemClock, within } from "../../core/common/clock.ts";

/** How many may be under way. Withdrawals for one key take about a millisecond each. */
const MOST = 100;
/** After how long one makes room without an answer, as its connection may be dead. */
const SILENT_MS = 1_000;

/** The background statements of one client, which are sent in their order. */
export class Trickle {
  #underWay = 0;
  readonly #waiting: (() => void)[] = [];

  /** The result of `statement`, which is called at once if there is room. */
  async send<T>(statement: () => Promise<T>): Promise<T> {
    if (this.#underWay < MOST) this.#underWay++;
    else await new Promise<void>((resolve) => this.#waiting.push(resolve));
    const sent = statement();
    const makeRoom = () => {
      const next = this.#waiting.shift();
      if (next === undefined) this.#underWay--;
      else next();
    };
    within(systemClock, SILENT_MS, () => sent).then(makeRoom, makeRoom);
    return await sent;
  }
}
