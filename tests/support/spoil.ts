/** Messages as they should never arrive: cut off, changed, or something else. */
import { test } from "./test.ts";
import { seededRandom } from "./random.ts";

/** Numbers in [0, 1). */
export type Random = () => number;

const TIMES = 200;
const SEED = Math.floor(Math.random() * 2 ** 31);

/** A test that looks at many random messages. A failure names the seed of its own. */
export function often(name: string, check: (random: Random) => unknown): void {
  test(name, async () => {
    for (let seed = SEED; seed < SEED + TIMES; seed++) {
      try {
        await check(seededRandom(seed));
      } catch (cause) {
        throw new Error(
          `The test failed with seededRandom(${seed}): ${cause}`,
          { cause },
        );
      }
    }
  });
}

/** What clients, test doubles and other programs could answer instead. */
const OTHERS: readonly unknown[] = [
  ...[null, undefined, true, false, 0, 1, 2, -1, -2, 0.5, 1e300, NaN],
  ...["", " ", "-", "OK", "QUEUED", "0x10", "1e3", "Infinity", "\n", "ü\ud800"],
  ...[[], [[]], [null], {}, new Uint8Array([49])],
];

/** A changed `value`: half of it, more of it, or something else in its place. */
export function spoil(value: unknown, random: Random): unknown {
  if (random() < 0.1) return pick(OTHERS, random);
  if (typeof value === "string") return spoilText(value, random);
  if (!Array.isArray(value)) return pick(OTHERS, random);
  const at = upTo(value.length + 1, random);
  const [before, after] = [value.slice(0, at), value.slice(at)];
  switch (upTo(4, random)) {
    case 0:
      return before;
    case 1:
      return [...before, pick(OTHERS, random), ...after];
    case 2:
      return [...before, ...after.slice(1)];
    default:
      return [...before, spoil(after[0], random), ...after.slice(1)];
  }
}

/** The same for a text, which stays one. */
export function spoilText(text: string, random: Random): string {
  const at = upTo(text.length + 1, random);
  const [before, after] = [text.slice(0, at), text.slice(at)];
  switch (upTo(5, random)) {
    case 0:
      return before;
    case 1:
      return after;
    case 2:
      return before + after.slice(1 + upTo(5, random));
    case 3:
      return before + String(pick(OTHERS, random)) + after;
    default:
      return before + pick([...` -:@&#%?/.0\n\0ü`], random) + after.slice(1);
  }
}

/** One of them. */
export function pick<T>(from: readonly T[], random: Random): T {
  return from[upTo(from.length, random)];
}

/** A whole number from 0, less than `end`. */
function upTo(end: number, random: Random): number {
  return Math.floor(random() * end);
}
