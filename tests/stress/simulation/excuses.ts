/**
 * Decides whether the manual allows an outcome that looks like a broken guarantee. Each excuse quotes
 * the sentence that allows it, and `excuses_test.ts` checks that the manual still has that sentence.
 */
import type { LockLostError } from "../../../mod.ts";
import type { Call, Hold, Participant, Period } from "./records.ts";
import type { Site } from "./site.ts";
import type { Timeline } from "./timeline.ts";

/** The longest time that clients may take to reconnect after a fault. */
const RECOVERY_MS = 3_000;

/** The excuses in one schedule. */
export class Excuses {
  readonly #timeline: Timeline;
  readonly #site: Site;
  readonly #faults: readonly Period[];

  constructor(timeline: Timeline, site: Site, faults: readonly Period[]) {
    this.#timeline = timeline;
    this.#site = site;
    this.#faults = faults;
  }

  /** Whether the schedule has had more than one fault, or one that isn't ordinary. */
  get mayNotRecover(): boolean {
    // guarantees.md: "Locks stay safe, apart from the exceptions below, but recovery is not guaranteed."
    return this.#faults.length > 1 ||
      this.#faults.some(({ isOrdinary }) => !isOrdinary);
  }

  /** Whether a fault, or the recovery from one, overlaps the time from `from` to `to`. */
  isTroubled(from: number, to: number = this.#timeline.now): boolean {
    // The manual promises what holds after a fault, and nothing but safety during it.
    // guarantees.md: "The library recovers from any one of these faults"
    let since = Infinity;
    let until = -Infinity;
    // Retries back off during an outage, so recovery can take as long again as the outage.
    for (const fault of this.#faults) {
      if (fault.from > to) break;
      if (fault.from > until) since = fault.from;
      until = Math.max(until, 2 * fault.to - since + RECOVERY_MS);
    }
    return until >= from;
  }

  /** Whether a failover has lost a command of one of these owners, which excuses everything. */
  isForgotten(owners: readonly string[]): boolean {
    // guarantees.md: "A replica takes over before receiving a lock or an extension"
    return owners.some((owner) => this.#site.hasForgotten(owner));
  }

  /** Whether `call` may find a lock taken that the checker has only seen free. */
  mayFindItTaken({ holdsMeanwhile, waitMs }: Call): boolean {
    // guarantees.md: "while a caller that has it waits for more keys"
    // redis.md: "Callers that don't wait can split the vote so that none wins."
    // api.md: "They also share its wait, which can outlast the run by a round trip, or by a poll."
    if (holdsMeanwhile) return true;
    // guarantees.md: "a call with a very short `waitMs` can also be refused because the lock was taken just before it started."
    return waitMs > 0 && waitMs <= 100;
  }

  /** Whether this failure of the server may end a wait early. */
  mayEndWait({ message, reply }: Error & { reply?: string }): boolean {
    // api.md: "The result can't be stored | The call rejects with `LockBackendError`"
    if (message.startsWith("Cannot store the result")) return true;
    // guarantees.md: "New calls fail with `OOM`"
    return message.includes("out of memory") ||
      reply === "OOM" && /: servers .* failed$/.test(message);
  }

  /** Whether a release may report that its lock was already gone, although it wasn't. */
  mayMistakeResendForLoss({ client }: Participant): boolean {
    // uncommon-clients.md: "If such a client resends a release, `withLock` rejects with `LockLostError` although the lock was held to the end."
    return client.hidesResends === true;
  }

  /** Whether a release may return false because it took `tookMs` of a lease with `remainingMs`. */
  mayOutlastLease(hold: Hold, remainingMs: number, tookMs: number): boolean {
    // guarantees.md: "`release()` never takes longer than the lease."
    if (tookMs >= 0.99 * remainingMs - 2) return true;
    // The caller may have shortened the lease.
    // api.md: "Makes the lease end `ttl` seconds from now."
    return hold.wasExtended;
  }

  /** Whether the lease of `hold` may have ended for this `reason`. */
  mayExpire(hold: Hold, reason: LockLostError["reason"]): boolean {
    // guarantees.md: "A lock is a lease: the server keeps it for `ttl` seconds unless its holder renews it."
    // api.md: "Makes the lease end `ttl` seconds from now."
    if (!hold.isRenewed || hold.wasExtended) return true;
    // guarantees.md: "They assume that the server keeps its data, that clocks don't jump"
    if (this.#mayHaveSlept(hold, reason)) return true;
    // guarantees.md: "Holders keep their locks if the server still has them and responds before the lease ends"
    const { now } = this.#timeline;
    const troubledMs = this.#faults.reduce((sum, { from, to }) => {
      const end = Math.min(now, to + Math.min(to - from, RECOVERY_MS) + 500);
      return sum + Math.max(0, end - Math.max(from, now - hold.ttlMs));
    }, 0);
    return troubledMs >= hold.ttlMs / 3;
  }

  /**
   * Whether the lock of `owner` may stay on the servers until its lease ends, although no caller has it.
   *
   * @param wasHeld Whether that lock has ever reached a caller.
   */
  mayLinger(owner: string, who: Participant, wasHeld: boolean): boolean {
    const { machine, client } = who;
    // guarantees.md: "The holder is killed | The next waiter gets the lock when the lease ends"
    if (machine.isDead) return true;
    // Nobody learns of the late copy of an attempt that was refused.
    // guarantees.md: "an old attempt can lock its key for one lease"
    if (client.hidesResends && !wasHeld) return true;
    // redis.md: "With pools and other clients, the key can stay locked until its lease ends."
    return this.#site.hasForgotten(owner) && !client.showsReconnects;
  }

  /** Whether `once()` may have run again, because its result is gone. */
  get mayHaveLostResult(): boolean {
    // idempotency.md: "Redis can still lose its last results in a failover."
    return this.#site.hasLostData;
  }

  /** Whether idempotent work may run again after `who` has run it. */
  mayRunAgain(who: Participant, hasReturned: boolean): boolean {
    // idempotency.md: "The process that ran the work died"
    if (who.machine.isDead && !hasReturned) return true;
    // No single fault of the exploration outlasts the lease of this work, but two can.
    // idempotency.md: "lost its lock, for example in a pause or an outage longer than `ttl`, and the retry acquired the lock"
    return this.mayNotRecover;
  }

  /**
   * Whether the wall clock was set past the end of the lease, and no reply could show that this was no
   * sleep. A third of the ttl can be enough, because that is all that a short fault leaves of the lease.
   */
  #mayHaveSlept({ who, ttlMs }: Hold, reason: string): boolean {
    const since = this.#timeline.now - ttlMs;
    const steps = who.machine.stepsForward.filter(({ at }) => at > since);
    if (steps.reduce((sum, { ms }) => sum + ms, 0) < ttlMs / 3) return false;
    if (who.client.isDistrusted) return true;
    return reason === "unreachable" &&
      this.#faults.some(({ from, to }) => to > from && to > steps[0].at);
  }
}
