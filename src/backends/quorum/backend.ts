/**
 * The backend for a majority of several independent servers, using the Redlock algorithm
 * (https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/).
 *
 * `docs/design/quorum.md` explains what we added to the algorithm, and why.
 */

import {
  type Backend,
  type Claim,
  clockOf,
  type Hold,
  type Standing,
  type Verdict,
} from "../../core/backend/backend.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import type { LockEvent } from "../../core/common/events.ts";
import type { ExtensionOutcome } from "../../core/hold/renewal.ts";
import type { Clock } from "../../core/util/clock.ts";
import { collectVotes, type Vote } from "./attempt.ts";
import { extendAt } from "./extensions.ts";
import { takeTurns } from "./gate.ts";
import {
  forceRelease,
  freeTurn,
  inspect,
  inspectAll,
  scan,
} from "./inspect.ts";
import {
  count,
  isFailure,
  isReply,
  majorityOf,
  majorityReaches,
  type Outcome,
  sendToAll,
  verdictOf,
} from "./quorum.ts";
import { rename } from "./rename.ts";
import { type OpenRelease, Votes } from "./votes.ts";

/** Options of {@linkcode redlock}. */
export interface RedlockOptions {
  /**
   * How many milliseconds a server may take to reply before it counts as failed. This matters only
   * while the other servers have not formed a majority. Default: a sixth of the lease, but at most
   * 500.
   */
  serverTimeoutMs?: number | undefined;
  /** Called with every event of every lock on this quorum. Default: none. */
  onEvent?: ((event: LockEvent) => void) | undefined;
  /** The default label of this quorum's locks. A lock's own `label` replaces it. Default: none. */
  label?: string | undefined;
}

/** A verdict or an error for each of several claims. */
type Extended = readonly ExtensionOutcome[];

/** For how long to clean up after a hold whose lease is unknown. */
const CLEAN_UP_MS = 30_000;

/** Returns the claim with which to clean up after `hold`. */
function claimOf({ key, owner, ttlMs }: Hold & Partial<Claim>): Claim {
  return { key, owner, ttlMs: ttlMs ?? CLEAN_UP_MS };
}

/** It has an optional member if all its servers have what that needs. */
export interface QuorumBackend extends Partial<Backend> {}

/** Locks on a majority of `members`, whatever these are. */
export class QuorumBackend implements Backend {
  readonly name = "redlock";
  readonly clock: Clock;
  readonly isLocal: boolean;
  readonly onEvent: ((event: LockEvent) => void) | undefined;
  readonly label: string | undefined;
  readonly servers: readonly Backend[];
  readonly serverTimeoutMs: number | undefined;
  readonly #majority: number;
  readonly #votes: Votes;
  /** What each server answered to a release that failed as a whole. */
  readonly #freed = new WeakMap<Hold, OpenRelease["verdicts"]>();

  /** A quorum over `members`, all of which go by the clock of the first. */
  constructor(members: readonly Backend[], options: RedlockOptions = {}) {
    this.servers = members;
    this.#majority = majorityOf(members.length);
    this.serverTimeoutMs = options.serverTimeoutMs;
    this.clock = clockOf(members[0]);
    this.#votes = new Votes(members);
    this.isLocal = members.every(({ isLocal }) => isLocal);
    this.onEvent = options.onEvent;
    this.label = options.label;
    takeTurns(this);
    const can = (name: keyof Backend) =>
      members.every((member) => member[name] !== undefined);
    if (can("tryAcquireFenced") && can("raiseFence")) {
      this.tryAcquireFenced = (claim) => this.#tryAcquireFenced(claim);
    }
    if (can("inspect")) {
      this.inspect = (key) => inspect(this, key);
      this.inspectAll = (keys) => inspectAll(this, keys);
    }
    if (can("rename")) {
      this.rename = (hold, owner) =>
        rename(this, this.#votes, claimOf(hold), owner);
    }
    if (can("scan")) {
      const pages = this.scanPages = (...args) => scan(this, ...args);
      this.scan = async function* (pattern) {
        for await (const keys of pages(pattern, true)) yield* keys;
      };
    }
    if (can("forceRelease")) {
      // The turn is freed after a failure, too, as the servers may have carried it out.
      this.forceRelease = (key, isMeant) =>
        forceRelease(this, key, isMeant)
          .finally(() => freeTurn(this, key));
      this.forceReleaseOwner = (hold) => this.#forceReleaseOwner(hold);
    }
  }

  copy(clock: Clock): Backend {
    const members = this.servers.map((it) => it.copy?.(clock) ?? it);
    return new QuorumBackend(members, this);
  }

  get resendCount(): number {
    return this.servers.reduce((sum, it) => sum + (it.resendCount ?? 0), 0);
  }

  shardOf(key: string): string {
    return this.servers.map((member) => member.shardOf?.(key)).join();
  }

  tryAcquire(claim: Claim): Promise<Vote> {
    const vote = { ...claim, isVote: true };
    this.#freed.delete(claim);
    return collectVotes(this, this.#votes, claim, (it) => it.tryAcquire(vote));
  }

  /**
   * The greatest token of a majority could fall from one hold to the next: A draws
   * 100 and 50, then B, with another majority, 51 and 40. So A writes 100 back, and
   * has the lock once a majority remembers it. The majority of the next holder
   * includes one of these servers, and draws a greater token there.
   */
  async #tryAcquireFenced(claim: Claim): Promise<Vote> {
    const { key, ttlMs } = claim;
    const vote = { ...claim, isVote: true };
    const draws: Promise<Vote>[] = [];
    const send = (member: Backend, index: number) =>
      draws[index] = member.tryAcquireFenced!(vote);
    this.#freed.delete(claim);
    const drawn = await collectVotes(this, this.#votes, claim, send);
    if (!drawn.granted) return drawn;
    const token = drawn.fencingToken!;
    const verdict = await sendToAll(this, "acquire", key, {
      // Servers without an answer are asked too: one of the first may be down.
      send: async (member, index): Promise<Verdict> => {
        const draw = await draws[index];
        if (!draw.granted) return "taken";
        if (draw.fencingToken! >= token) return "done";
        return await member.raiseFence!(claim, token);
      },
      decide: (heard) => verdictOf("acquire", key, heard),
    }, ttlMs);
    if (verdict === "done") return drawn;
    this.discard(claim);
    if (verdict === "taken") return { granted: false };
    if (isFailure(verdict)) throw verdict;
    const message =
      `Cannot acquire "${key}": the lock was lost before a majority of the servers stored its fencing token`;
    throw new LockBackendError(key, message);
  }

  extend(claims: readonly Claim[], atLeast?: boolean): Promise<Extended> {
    const { length } = this.servers;
    const votes = claims.map((claim) => this.#votes.expect(claim, length));
    const verdicts: Outcome<Verdict>[] = claims.map(() => undefined);
    /** Claims a lock anew on a server that lacks it, once a majority has extended it. */
    const reclaim = (i: number, answer: Outcome<Extended>, index: number) => {
      const isAbsent = isReply(answer) && answer[i] === "absent";
      if (isAbsent && verdicts[i] === "done") {
        this.#votes.reclaim(claims[i], votes[i], index);
      }
    };
    const ttlMs = Math.min(...claims.map((claim) => claim.ttlMs));
    return sendToAll<Extended, Extended>(this, "extend", claims[0].key, {
      send: (member) => extendAt(member, claims, atLeast),
      onReply: (answer, index) => {
        for (const [i, claim] of claims.entries()) {
          reclaim(i, answer, index);
          this.#votes.settle(claim, votes[i]);
        }
      },
      decide: (heard) => {
        for (const [i, { key }] of claims.entries()) {
          if (verdicts[i] !== undefined) continue;
          const each = heard.map((it) => isReply(it) ? it[i] : it);
          const verdict = verdicts[i] = verdictOf("extend", key, each);
          heard.forEach((answer, index) => reclaim(i, answer, index));
          if (isReply(verdict) && verdict !== "done") {
            votes[i].isWanted = false;
          }
        }
        return verdicts.includes(undefined) ? undefined : verdicts as Extended;
      },
    }, ttlMs);
  }

  isClosed(): boolean {
    return count(this.servers, (member) => member.isClosed?.() ?? false) >
      this.servers.length - this.#majority;
  }

  release(hold: Hold & Partial<Claim>): Promise<Verdict> {
    const { key, ttlMs } = hold;
    const claim = claimOf(hold);
    const before = this.#freed.get(hold);
    const release: OpenRelease = { verdicts: [], followUps: [] };
    const { verdicts, followUps } = release;
    this.#votes.refuse(hold, release);
    let isDecided = false;
    return sendToAll<Verdict, Verdict>(this, "release", key, {
      send: (member, index) =>
        before?.[index] === "done"
          ? Promise.resolve("done")
          : member.releaseAsMember?.(hold) ?? member.release(hold),
      onReply: (answer, index) => {
        verdicts[index] = answer;
        if (isFailure(answer) && isDecided) this.servers[index].discard(claim);
        followUps[index]?.forEach((followUp) => followUp(answer));
      },
      decide: (heard) => {
        // After a release that failed, the servers were cleaned up.
        const answers = before === undefined
          ? heard
          : heard.map((answer) => answer === "absent" ? "done" : answer);
        const verdict = verdictOf("release", key, answers);
        if (isFailure(verdict)) {
          // The next release may find the lock absent where this one freed it.
          this.#freed.set(hold, verdicts);
          throw verdict;
        }
        if (verdict === undefined) return undefined;
        isDecided = true;
        for (const [index, answer] of heard.entries()) {
          if (isFailure(answer)) this.servers[index].discard(claim);
        }
        return verdict;
      },
    }, ttlMs);
  }

  /** Whether it was freed. It is enough that a majority answers, as that is free now. */
  async #forceReleaseOwner(hold: Hold): Promise<boolean> {
    let mayBeFreed = true;
    try {
      return mayBeFreed = await this.release(hold) === "done";
    } catch (error) {
      const answers = this.#freed.get(hold)?.filter(isReply) ?? [];
      if (answers.length < this.#majority) throw error;
      this.discard({ ...hold, ttlMs: CLEAN_UP_MS });
      return mayBeFreed = answers.includes("done");
    } finally {
      if (mayBeFreed) await freeTurn(this, hold.key);
    }
  }

  discard(claim: Claim): void {
    this.#votes.refuse(claim);
    for (const member of this.servers) member.discard(claim);
  }

  discarded(limitMs?: number): Promise<unknown> {
    const all = this.servers.map((member) => member.discarded?.(limitMs));
    if (limitMs === undefined) return Promise.all(all);
    // What is left on a minority, which may hang, keeps nobody from the lock.
    let missing = this.#majority;
    return new Promise<void>((resolve) => {
      for (const one of all) {
        void Promise.resolve(one).then(() => --missing === 0 && resolve());
      }
    });
  }

  inquire(hold: Hold & Partial<Claim>): Promise<Standing> {
    const { key, ttlMs } = hold;
    return sendToAll<Standing, Standing>(this, "check", key, {
      send: (member) => member.inquire(hold),
      decide: (heard) => {
        const each = heard.map((it) => isReply(it) ? it.verdict : it);
        const verdict = verdictOf("check", key, each);
        if (isFailure(verdict)) throw verdict;
        if (verdict !== "done") return verdict && { verdict, leftMs: 0 };
        const left = heard.filter(isReply)
          .filter((answer) => answer.verdict === "done")
          .map((answer) => answer.leftMs);
        return { verdict, leftMs: majorityReaches(left, heard.length) };
      },
    }, ttlMs);
  }
}
