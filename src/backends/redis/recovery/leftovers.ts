/**
 * What a process may have left on the server for nobody: a lock, or a request in a queue.
 *
 * There is one remedy. The owner is taken out of the lock and its queue, until the server
 * confirms that or the lease is over. As each hold has an owner of its own, that costs nobody
 * else a lock. It is applied in two cases:
 *
 * - `discard()`: a command for the owner had no answer, or its caller has given up.
 * - `search()`: another server may have taken over, which has missed the last releases.
 *
 * What is left in any other way ends with its lease.
 */

import type { Claim, Hold } from "../../../core/backend/backend.ts";
import { HOLD_UP_MS } from "../../../core/backend/clean_ups.ts";
import { mapKeyOf } from "../../../core/common/map_key.ts";
import { leaseIn } from "../../../core/common/owner_lease.ts";
import { drewToken, hasInbox, permitsOf } from "../../../core/common/owners.ts";
import { systemClock, within } from "../../../core/util/clock.ts";
import { perObject } from "../../../core/util/per_object.ts";
import { CleanUps } from "../../shared/clean_up.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { failure, isAboutSome } from "../commands/failure.ts";
import { derivedKey, keysAtRest, keysOf } from "../commands/keys.ts";
import { followMasters } from "../commands/masters.ts";
import { onReconnect } from "../commands/reconnects.ts";
import { define, run, runInFull } from "../commands/script.ts";
import { type HoldNotes, notesOf } from "../scripts/held_since.ts";
import {
  memberOf,
  QUEUE_MS,
  RELEASE_TO_NEXT,
  SEVERAL,
} from "../scripts/queue.ts";
import { type EndRelease, releaseInFull } from "../scripts/release.ts";
import { type Ended, MissedReleases } from "./missed_releases.ts";

/**
 * How many owners one script looks for, as it blocks the server. For a client that caches, the
 * time of a script on Redis 7.0 grows with the square of its keys.
 */
const AT_ONCE = 100;

/**
 * Finds the requests that the server still has: in a lock, or in the queue. For each there are
 * two keys, the lock and the queue, and two arguments, the owner and the member of the queue.
 */
const FIND = define({
  lua: `local found = {}
for i = 1, #KEYS, 2 do
  local holder = redis.pcall("GET", KEYS[i])
  if holder == ARGV[i] or holder == "${SEVERAL}" or
    redis.call("ZSCORE", KEYS[i + 1], ARGV[i + 1]) then
    found[#found + 1] = (i - 1) / 2
  end
end
return found`,
  decode: (reply) => (reply as unknown[]).map(Number),
});

/** What one client may have left on its server. */
export class Leftovers {
  readonly #redis: RedisAdapter;
  readonly #cleanUps: CleanUps;
  readonly #missed = new MissedReleases();
  readonly #follow: (key: string) => void;
  readonly #notes: HoldNotes | undefined;
  /** The last search: whom it has yet to look for, and its end. */
  #search: { readonly due: Claim[]; readonly done: Promise<void> } | undefined;
  /** Whether the server was sent the text of `RELEASE_TO_NEXT`. */
  #hasSentText = false;

  constructor(redis: RedisAdapter) {
    this.#redis = redis;
    this.#cleanUps = new CleanUps(() => this.#isClosed);
    this.#follow = followMasters(redis, () => this.search());
    this.#notes = notesOf(redis);
    onReconnect(redis, () => this.search());
  }

  /** After its QUIT, a client would only report that the connection has ended. */
  get #isClosed(): boolean {
    return this.#redis.isClosed?.() ?? false;
  }

  /**
   * The owners of `holds` are about to ask for their locks. One that a caller has chosen may have
   * had its lock before, and no clean-up for that may take the new one.
   *
   * @returns What they have to wait for, if a clean-up may be under way.
   */
  spare(holds: readonly Ended[]): Promise<unknown> | undefined {
    this.#follow(holds[0].key);
    for (const hold of holds) if (hold.isChosen) this.#missed.reuse(hold);
    if (this.#cleanUps.isEmpty) return undefined;
    const underWay = holds.flatMap(({ key, owner }) =>
      this.#cleanUps.cancel(mapKeyOf(owner, key)) ?? []
    );
    return underWay.length > 0 ? Promise.all(underWay) : undefined;
  }

  /**
   * The lock of `hold` is about to be released. It counts as released only with the verdict: a
   * search that overtook the release would make it report the lock as lost.
   */
  beginRelease(hold: Hold): EndRelease {
    this.#notes?.remove(hold);
    const epoch = this.#redis.resends?.();
    return (verdict) => {
      this.end(hold, verdict !== "done");
      if (verdict === "done") return verdict;
      this.withdraw(hold);
      // If the client has sent it twice, the first copy may have freed the lock.
      return epoch === this.#redis.resends?.() ? verdict : "unclear";
    };
  }

  /**
   * A hold or a request is over.
   *
   * @param mayBeUnknown Whether the server may not know its owner, but still the former one.
   */
  end(hold: Hold, mayBeUnknown: boolean): void {
    this.#follow(hold.key);
    const former = this.#missed.add(hold);
    if (former !== undefined && mayBeUnknown) void this.#takeOutAgain(former);
  }

  /** The lock of `hold` has got `owner`. */
  rename(hold: Hold, owner: string): void {
    this.#missed.rename(hold, owner);
  }

  /** The server does not know the lock of `hold`. If it has missed the grant, it has the request. */
  withdraw(hold: Hold): void {
    if (memberFor(hold) !== "") void this.#takeOutAgain(hold);
  }

  /**
   * Takes the owner of `claim` out, in the background.
   *
   * @param asking Its last command, if that has no answer. It may be sent after the clean-up.
   * @param member How it stands in the queue; empty if it does not.
   */
  discard(
    claim: Claim,
    asking?: Promise<unknown>,
    member: string = memberFor(claim),
  ): void {
    this.#notes?.remove(claim);
    void this.#takeOut(claim, member, asking);
    this.end(claim, true);
  }

  /** Another server may answer from here on: takes out what it has of the last holds. */
  search(): void {
    // The new search covers them.
    this.#search?.due.splice(0);
    const due = this.#missed.recent();
    this.#search = { due, done: this.#lookFor(due) };
  }

  /** As `discarded()` of a backend. */
  async done(limitMs?: number): Promise<void> {
    // The process may be about to end.
    if (limitMs === undefined) await this.#search?.done;
    await this.#cleanUps.done(limitMs);
  }

  /**
   * Sends one command after the other, so that renewals get in between. Each look is a clean-up
   * itself, and so is repeated if the server is not ready.
   */
  async #lookFor(due: Claim[]): Promise<void> {
    // One script can't look at the keys of several slots.
    const atOnce = this.#redis.isCluster ? 1 : AT_ONCE;
    while (due.length > 0 && !this.#isClosed) {
      const some = due.splice(0, atOnce);
      const forMs = Math.max(...some.map(({ ttlMs }) => ttlMs));
      await this.#cleanUps.add(`search ${due.length}`, forMs, async () => {
        const found = await find(this.#redis, some);
        for (const hold of found) await this.#takeOutAgain(hold);
      });
    }
  }

  /** Takes out an owner whose hold is over, unless it may have another one. */
  async #takeOutAgain(hold: Hold): Promise<void> {
    const claim = this.#missed.toRepeat(hold);
    if (claim !== undefined) await this.#takeOut(claim, memberFor(claim));
  }

  /** Resolves when it was tried once. */
  #takeOut(
    claim: Claim,
    member: string,
    asking?: Promise<unknown>,
  ): Promise<void> {
    const { key, owner, ttlMs } = claim;
    // A request may be granted for as long as its queue lasts.
    const forMs = member === "" ? ttlMs : ttlMs + QUEUE_MS;
    return this.#cleanUps.add(mapKeyOf(owner, key), forMs, async () => {
      await this.#send(claim, member);
      if (asking === undefined) return;
      // An answer after that leads to another clean-up.
      await within(systemClock, HOLD_UP_MS, () => asking).catch(() => {});
      await this.#send(claim, member);
    });
  }

  /**
   * Scripts go with their text, as the client may be closed right after, and could not send it
   * if the server asks for it. The long one does so only once.
   */
  async #send(hold: Hold, member: string): Promise<void> {
    if (this.#isClosed) return;
    const redis = this.#redis;
    const { key, owner } = hold;
    const isAlone = member === "" && permitsOf(owner) === 0;
    if (isAlone && await releaseInFull(redis, hold) !== "wanted") return;
    const send = this.#hasSentText ? run : runInFull;
    this.#hasSentText = true;
    const keys = keysAtRest(redis, keysOf(redis, key));
    await send(redis, RELEASE_TO_NEXT, keys, [owner, "", "", member]);
  }
}

/** Those of `holds` that the server still has; all, if it does not take their keys together. */
async function find(
  redis: RedisAdapter,
  holds: readonly Claim[],
): Promise<readonly Claim[]> {
  const keys = holds
    .flatMap(({ key }) => [key, derivedKey(redis, key, "line")]);
  const args = holds.flatMap((hold) => [hold.owner, memberFor(hold)]);
  try {
    const found = await run(redis, FIND, keys, args);
    return holds.filter((_, i) => found.includes(i));
  } catch (cause) {
    const error = failure("release", keys[0], cause, redis);
    if (isAboutSome(error) || error.reply === "WRONGTYPE") return holds;
    throw error;
  }
}

/** How the request of a drawn owner stood in the queue; empty if it did not. */
function memberFor({ key, owner }: Hold): string {
  const lease = leaseIn(owner);
  if (lease === undefined || !hasInbox(owner)) return "";
  const fencing = drewToken(owner);
  return memberOf({ key, owner, ttlMs: lease.leaseMs, fencing });
}

/** Those of the client behind `redis`, which all its backends share. */
export const leftoversOf = perObject((redis: RedisAdapter) =>
  new Leftovers(redis)
);
