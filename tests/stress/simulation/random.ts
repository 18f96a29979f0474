/** The random choices of a schedule. */
import { seededRandom } from "../../support/random.ts";

/** Makes random choices that a seed determines. */
export class Random {
  /** Returns a number in [0, 1). */
  readonly next: () => number;

  readonly #features: Map<string, boolean>;

  constructor(seed: number, features: Map<string, boolean> = new Map()) {
    this.#features = features;
    this.next = seededRandom(seed);
  }

  /** Returns a new generator, whose choices don't depend on this one's later choices. */
  fork(): Random {
    return new Random(Math.floor(this.next() * 2 ** 31), this.#features);
  }

  /** Returns true with the given probability. */
  chance(probability: number): boolean {
    return this.next() < probability;
  }

  /** Returns a random element of `all`. */
  pick<T>(all: readonly T[]): T {
    return all[Math.floor(this.next() * all.length)];
  }

  /**
   * Whether this schedule uses `feature` at all. Each schedule uses about half of the features, so
   * that those interact more often.
   */
  allows(feature: string): boolean {
    if (!this.#features.has(feature)) {
      this.#features.set(feature, this.chance(0.5));
    }
    return this.#features.get(feature)!;
  }

  /** Picks an element that this schedule allows, or any element if it allows none. */
  pickAllowed<T extends { readonly name: string }>(all: readonly T[]): T {
    const allowed = all.filter(({ name }) => this.allows(name));
    return this.pick(allowed.length > 0 ? allowed : all);
  }

  /** Returns true with the given probability, but only if this schedule allows `feature`. */
  uses(feature: string, probability = 0.4): boolean {
    return this.allows(feature) && this.chance(probability);
  }

  /** Returns a duration from `least` to `most`. All orders of magnitude are equally likely. */
  span(least: number, most: number): number {
    return least * (most / least) ** this.next();
  }
}

/** Makes every choice in the same way, for a search that must be able to repeat each run. */
export class FixedRandom extends Random {
  override readonly next: () => number;

  /** @param value What `next()` always returns. */
  constructor(value: number) {
    super(0);
    this.next = () => value;
  }
}
