/** Corrupts messages at random, by truncating, changing or replacing them. */
import { test } from "../test.ts";
import { seededRandom } from "../random.ts";

/** Returns a number in [0, 1). */
export type Random = () => number;

const TIMES = 200;
const SEED = Math.floor(Math.random() * 2 ** 31);

/** Registers a test that runs `check` with many seeds. A failure reports its seed. */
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

/** Values that clients, test doubles and other programs could return instead of a valid reply. */
const OTHERS: readonly unknown[] = [
  ...[null, undefined, true, false, 0, 1, 2, -1, -2, 0.5, 1e300, NaN],
  ...["", " ", "-", "OK", "QUEUED", "0x10", "1e3", "Infinity", "\n", "ü\ud800"],
  ...[[], [[]], [null], {}, new Uint8Array([49])],
];

/** Returns `value` with a part removed, added or changed, or returns a different value. */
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

/** Like `spoil()`, but the result is always a string. */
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

/** Returns a random element. */
export function pick<T>(from: readonly T[], random: Random): T {
  return from[upTo(from.length, random)];
}

/** Returns a random integer in [0, end). */
function upTo(end: number, random: Random): number {
  return Math.floor(random() * end);
}
