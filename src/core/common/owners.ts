/** Draws the owners of locks, and reads what they contain. */

import { kindOf, outOfRange } from "./checks.ts";
import { LEASE_LENGTH, leaseIn } from "./owner_lease.ts";

/** How many random digits to draw at once: a call of the generator costs as much as 10 owners. */
const BLOCK = 2_048;
/**
 * After a pause of this length on the wall clock, the rest of a block is discarded. The process
 * may have been restored from a snapshot, and all its copies would have the same digits.
 */
const PAUSE_MS = 20;
const DIGITS = 32;
/** Follows the random part of each owner: see `drawOwner`. */
const MARK = "@";
/** The length of an owner, up to and including the mark. */
export const OWNER_LENGTH: number = DIGITS + MARK.length;
const HEX = Array.from("0123456789abcdef", (digit) => digit.charCodeAt(0));
const random = new Uint8Array(BLOCK);
/** The characters of the owner that is being drawn, up to and including the mark. */
const codes = Array.from({ length: OWNER_LENGTH }, () => MARK.charCodeAt(0));
let next = BLOCK;
let usedAt = 0;

/**
 * A new owner. It consists of:
 *
 * - 128 random bits in hexadecimal, or 76 and its lease; and `@`, which owners of other
 *   libraries lack
 * - the inbox of the process, if it has one
 * - `#` if the hold draws a fencing token
 * - `&` and the permits, if others may hold the lock at the same time
 * - `:` and the label, if there is one
 *
 * As parts of the owner, they need no key and no command of their own, and disappear with
 * the lock.
 *
 * @param permits How many may hold the lock: see `permitsOf()`.
 * @param lease The digits of its lease: see `leaseDigits()`.
 */
export function drawOwner(
  label?: string,
  inbox?: string,
  isFenced = false,
  permits = 0,
  lease = "",
): string {
  const now = Date.now();
  if (next + DIGITS > BLOCK || Math.abs(now - usedAt) > PAUSE_MS) {
    crypto.getRandomValues(random);
    next = 0;
  }
  usedAt = now;
  const leaseAt = DIGITS - lease.length;
  for (let i = 0; i < DIGITS; i++) {
    codes[i] = i < leaseAt
      ? HEX[random[next++] & 15]
      : lease.charCodeAt(i - leaseAt);
  }
  // In one piece, as a client would have to join the parts of a concatenation.
  let owner = String.fromCharCode(...codes);
  if (inbox !== undefined) owner += inbox;
  if (isFenced) owner += "#";
  if (permits > 0) owner += permitsMark(permits);
  return label === undefined ? owner : `${owner}:${label}`;
}

/** The part of an owner that says how many may hold the lock: see `permitsOf()`. */
function permitsMark(permits: number): string {
  return permits === Infinity ? "&" : `&${permits}`;
}

/** The owner that a caller chose, with the mark for its permits. */
export function sharingOwner(
  action: string,
  value: string,
  permits: number,
): string {
  const digits = value.replaceAll("-", "").toLowerCase();
  if (!/^[0-9a-f]{32}$/.test(digits)) {
    const rule = "value must be a UUID with permits or shared";
    outOfRange(action, rule, value, kindOf(value));
  }
  return `${digits}@${permitsMark(permits)}`;
}

/**
 * A new owner with the same lease, label, inbox and other marks as `owner`.
 */
export function successorOf(owner: string): string {
  const drawn = drawOwner();
  if (!isOurs(owner)) return drawn;
  const kept = OWNER_LENGTH - (leaseIn(owner) ? LEASE_LENGTH + MARK.length : 0);
  return drawn.slice(0, kept) + owner.slice(kept);
}

/** The label in an owner of {@linkcode drawOwner}; `undefined` if there is none. */
export function labelOf(owner: string): string | undefined {
  return /^[0-9a-f]{32}@[0-9a-f]*\*?#?(?:&\d*)?:(.*)$/s.exec(owner)?.[1];
}

/** Whether this library drew the owner, and not another one. */
export function isOurs(owner: string): boolean {
  return /^[0-9a-f]{32}@/.test(owner);
}

/** Whether the process of `owner` can be notified, as it waited for the lock. */
export function hasInbox(owner: string): boolean {
  return /^[0-9a-f]{32}@[0-9a-f]/.test(owner);
}

/** Whether the hold of `owner` drew a fencing token as it began. */
export function drewToken(owner: string): boolean {
  return /^[0-9a-f]{32}@[0-9a-f]*\*?#/.test(owner);
}

/**
 * How many may hold the lock together with `owner`: 0 if it is exclusive, and `Infinity`
 * if it is shared.
 */
export function permitsOf(owner: string): number {
  // A fast answer for most owners, as every release calls this.
  if (owner.length === OWNER_LENGTH || !owner.includes("&")) return 0;
  const permits = /^[0-9a-f]{32}@[0-9a-f]*\*?#?&(\d*)/.exec(owner)?.[1];
  if (permits === undefined) return 0;
  return permits === "" ? Infinity : Number(permits);
}
