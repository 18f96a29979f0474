/** Computes the slot of a key in a Redis Cluster. */

const SLOT_COUNT = 16_384;

/**
 * Returns the part of `key` that selects the slot. The Redis Cluster specification defines it as
 * the text between the first `{` and the next `}`, or the whole key if there is no such text.
 */
export function hashTagOf(key: string): string {
  const from = key.indexOf("{");
  const to = from < 0 ? -1 : key.indexOf("}", from + 1);
  return to > from + 1 ? key.slice(from + 1, to) : key;
}

/** Returns the Cluster slot of `key`, which follows from the CRC-16/XMODEM of its hash tag. */
export function slotOf(key: string): number {
  let crc = 0;
  for (const byte of new TextEncoder().encode(hashTagOf(key))) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) {
      crc = (crc & 0x8000 ? crc << 1 ^ 0x1021 : crc << 1) & 0xffff;
    }
  }
  return crc % SLOT_COUNT;
}

/**
 * The hash tags that `hashTagForSlot()` has found so far. Each is the smallest number whose base-36
 * form hashes to its slot.
 */
const tagsBySlot = new Map<number, string>();
let nextNumber = 0;

/** Returns a hash tag that puts a key into `slot`. Every process computes the same tag. */
export function hashTagForSlot(slot: number): string {
  for (; !tagsBySlot.has(slot); nextNumber++) {
    const tag = nextNumber.toString(36);
    const slotOfTag = slotOf(tag);
    if (!tagsBySlot.has(slotOfTag)) tagsBySlot.set(slotOfTag, tag);
  }
  return tagsBySlot.get(slot)!;
}
