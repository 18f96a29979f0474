/** Inspects and lists the locks of a quorum, and releases them by force. */

import type { Backend, Entry } from "../../core/backend/backend.ts";
import { pagesOf } from "../../core/backend/scan.ts";
import { type LockBackendError, toFailure } from "../../core/common/errors.ts";
import { registryOf } from "../../core/hold/registry.ts";
import { turnOf } from "./gate.ts";
import {
  count,
  failureOf,
  isFailure,
  isReply,
  majorityOf,
  majorityReaches,
  type Outcome,
  type Quorum,
  sendToAll,
} from "./quorum.ts";

/** The owner that a release sets for a moment, to keep the lock for a waiter. It holds nothing. */
const RESERVED = /^next [\da-f*]+ /;

/**
 * The owner that a majority of the servers names, if there is one.
 *
 * @param isListed Whether to do without an error if a majority answered, and the others
 * would decide. Nobody else can get such a lock, so it counts as held. But not a turn, which
 * is on one server only.
 * @param ask Asks one server for `key`.
 */
export function inspect(
  quorum: Quorum,
  key: string,
  isListed = false,
  send = (member: Backend, _index: number) => member.inspect!(key),
): Promise<Entry> {
  const majority = majorityOf(quorum.servers.length);
  return sendToAll<Entry, Entry>(quorum, "inspect", key, {
    send,
    decide: (heard) => {
      const entries = heard.filter(isReply);
      const tokens = entries.map((entry) => entry.fencingToken ?? 0);
      // The token that a majority remembers. A single server may have drawn a
      // greater one, or not have been told of this one yet.
      const fencingToken = majorityReaches(tokens, heard.length) || undefined;
      const isLast = !heard.includes(undefined);
      if (!isLast && new Set(tokens).size > 1) return undefined;
      let most: Entry[] = [];
      for (const { owner } of entries) {
        if (owner === undefined || RESERVED.test(owner)) continue;
        const theirs = entries.filter((entry) => entry.owner === owner);
        if (theirs.length > most.length) most = theirs;
      }
      if (most.length >= majority) return toHeld(most, majority, fencingToken);
      // The servers without an answer may all have the most frequent owner.
      const unknown = heard.length - entries.length;
      if (most.length + unknown < majority) return { fencingToken };
      if (!isLast) return undefined;
      if (!isListed || entries.length < majority) {
        throw failureOf("inspect", key, heard);
      }
      if (key.endsWith(turnOf(""))) return { fencingToken };
      return toHeld(most, most.length, fencingToken);
    },
  });
}

/** By one command for each server, as many would wait for each other in a small pool. */
export function inspectAll(
  quorum: Quorum,
  keys: readonly string[],
): Promise<(Entry | LockBackendError)[]> {
  const asked: ReturnType<NonNullable<Backend["inspectAll"]>>[] = [];
  return Promise.all(
    keys.map((key, i) =>
      inspect(quorum, key, true, async (member, index) => {
        if (member.inspectAll === undefined) return await member.inspect!(key);
        const entry = (await (asked[index] ??= member.inspectAll(keys)))[i];
        if (isFailure(entry)) throw entry;
        return entry;
      }).catch((error: LockBackendError) => error)
    ),
  );
}

/** The lock of the one owner of `votes`, which lasts while `needed` of them do. */
function toHeld(
  votes: readonly Entry[],
  needed: number,
  fencingToken: number | undefined,
): Entry {
  const [{ owner }] = votes;
  const leftMs = votes.map(({ leftMs }) => leftMs ?? Infinity)
    .sort((a, b) => b - a)[needed - 1];
  // The median, as the clock of a server may be wrong.
  const held = votes.flatMap((it) => it.heldMs ?? []).sort((a, b) => a - b);
  const heldMs = held[held.length >> 1];
  return leftMs < Infinity
    ? { owner, leftMs, heldMs, fencingToken }
    : { owner, heldMs, fencingToken };
}

/**
 * Frees the key on all; true if any of a majority had something to free. A server that
 * answers later may have a vote for the next holder, so it frees only those seen until then.
 */
export function forceRelease(
  quorum: Quorum,
  key: string,
  isMeant: (owner: string) => boolean = () => true,
): Promise<boolean> {
  const majority = majorityOf(quorum.servers.length);
  const seen = new Set<string>();
  let isOver = false;
  const isSeen = (owner: string) => {
    if (!isOver && isMeant(owner)) seen.add(owner);
    return seen.has(owner);
  };
  return sendToAll<boolean, boolean>(quorum, "free", key, {
    send: (member) => member.forceRelease!(key, isSeen),
    decide: (heard) => {
      const answers = heard.filter(isReply);
      if (answers.length >= majority) return answers.includes(true);
      if (count(heard, isFailure) <= heard.length - majority) return undefined;
      throw failureOf("free", key, heard);
    },
  }).finally(() => isOver = true);
}

/**
 * Frees the turn for `key`, by which a holder that had waited would block the next waiter.
 * Resolves with the answers of a majority. The turn may be on one of the other servers, so
 * `releaseAll()` waits for these.
 */
export async function freeTurn(quorum: Quorum, key: string): Promise<void> {
  const registry = registryOf(quorum);
  await sendToAll(quorum, "free", key, {
    send(member) {
      registry.beginAttempt();
      return member.forceRelease!(turnOf(key));
    },
    onReply: () => registry.endAttempt(),
    decide(heard) {
      const done = count(heard, (answer) => answer !== undefined);
      return done >= majorityOf(heard.length) || undefined;
    },
  });
}

/**
 * The keys of as many servers as it takes to include one of every majority. A
 * server that fails is skipped while enough others are left.
 */
export async function* scan(
  quorum: Quorum,
  pattern: string,
  isForeignIncluded: boolean,
): AsyncGenerator<readonly string[]> {
  const { servers: members, clock, serverTimeoutMs } = quorum;
  const enough = members.length - majorityOf(members.length) + 1;
  const heard: Outcome<true>[] = members.map(() => undefined);
  for (const [index, member] of members.entries()) {
    const alone = { servers: [member], clock, serverTimeoutMs };
    const pages = pagesOf(member, pattern, isForeignIncluded);
    try {
      for (;;) {
        const page = await sendToAll(alone, "list", pattern, {
          send: () => pages.next(),
          decide: ([page]) => page,
        });
        if (isFailure(page)) throw page;
        if (page.done) break;
        yield page.value;
      }
      heard[index] = true;
    } catch (cause) {
      heard[index] = toFailure("list", pattern, cause);
    } finally {
      // The caller may have stopped early. Not awaited, as the server may hang.
      pages.return().catch(() => {});
    }
    if (count(heard, (answer) => answer === true) >= enough) return;
    if (count(heard, isFailure) > members.length - enough) {
      throw failureOf("list", pattern, heard);
    }
  }
}
