/** The random choices of a schedule. */
import { seededRandom } from "../../support/random.ts";

/** Choices that follow from a seed. */
export class Random {
  /** A number from 0 to below 1. */
  readonly next: () => number;

  readonly #features: Map<string, boolean>;

  constructor(seed: number, features: Map<string, boolean> = new Map()) {
    this.#features = features;
    this.next = seededRandom(seed);
  }

  /** Returns another generator, whose choices do not depend on the later ones of this one. */
  fork(): Random {
    return new Random(Math.floor(this.next() * 2 ** 31), this.#features);
  }

  /** `true` with that probability. */
  chance(probability: number): boolean {
    return this.next() < probability;
  }

  /** One of `all`. */
  pick<T>(all: readonly T[]): T {
    return all[Math.floor(this.next() * all.length)];
  }

  /**
   * Whether this schedule has a feature at all. With only some of them, those meet each other
   * more often.
   */
  allows(feature: string): boolean {
    if (!this.#features.has(feature)) {
      this.#features.set(feature, this.chance(0.5));
    }
    return this.#features.get(feature)!;
  }

  /** One of `all` that this schedule allows, if it allows any. */
  pickAllowed<T extends { readonly name: string }>(all: readonly T[]): T {
    const allowed = all.filter(({ name }) => this.allows(name));
    return this.pick(allowed.length > 0 ? allowed : all);
  }

  /** `true` with that probability, if this schedule allows `feature`. */
  uses(feature: string, probability = 0.4): boolean {
    return this.allows(feature) && this.chance(probability);
  }

  /** A time from `least` to `most`. Each order of magnitude is as likely as the others. */
  span(least: number, most: number): number {
    return least * (most / least) ** this.next();
  }
}
