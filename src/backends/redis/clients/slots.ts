/** Computes the slot of a key in a Redis Cluster. */

const SLOTS = 16_384;

/**
 * The part of `key` that selects the slot: the text between the first `{` and the next
 * `}`, or the whole key if there is none (Redis Cluster specification).
 */
export function tagOf(key: string): string {
  const from = key.indexOf("{");
  const to = from < 0 ? -1 : key.indexOf("}", from + 1);
  return to > from + 1 ? key.slice(from + 1, to) : key;
}

/** The slot of `key`: CRC-16/XMODEM of its tag. */
export function slotOf(key: string): number {
  let crc = 0;
  for (const byte of new TextEncoder().encode(tagOf(key))) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) {
      crc = (crc & 0x8000 ? crc << 1 ^ 0x1021 : crc << 1) & 0xffff;
    }
  }
  return crc % SLOTS;
}

/** The first number, in base 36, that was found for each slot. */
const tags = new Map<number, string>();
let met = 0;

/** A hash tag for `slot`, the same in every process. */
export function tagFor(slot: number): string {
  for (; !tags.has(slot); met++) {
    const tag = met.toString(36);
    const its = slotOf(tag);
    if (!tags.has(its)) tags.set(its, tag);
  }
  return tags.get(slot)!;
}
