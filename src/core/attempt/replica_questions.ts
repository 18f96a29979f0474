/**
 * Sends the questions of one client to its replicas. Each keeps the connection busy until
 * they answer, so many at once would keep other locks from being renewed. Those that come
 * while one is under way are sent as one after it.
 */

import {
  type Backend,
  type Claim,
  clockOf,
  type Verdict,
} from "../backend/backend.ts";
import { within } from "../util/clock.ts";
import {
  isLasting,
  type LockBackendError,
  toFailure,
} from "../common/errors.ts";
import { perObject } from "../util/per_object.ts";
import { extendAll } from "../hold/renewal.ts";

/** How many locks go into one command, as a script blocks the server. */
const MOST_AT_ONCE = 250;
/** How many questions a burst begins with in a Cluster, whose keys can't share one. */
const FIRST_IN_CLUSTER = 8;
/** How much later than its limit an answer may come before the next question is sent. */
const LATE_MS = 1_000;

/** Whether `replicas` have the locks of `claims`. They have `ms` to say so. */
export interface Question {
  readonly claims: readonly Claim[];
  readonly replicas: number;
  readonly ms: number;
  /** Whether somebody still waits for the answer. */
  isWanted(): boolean;
}

/** How many replicas have them, the verdict on a lock that is gone, or the failure. */
export type Answer = number | Exclude<Verdict, "done"> | LockBackendError;

/** A question that is not sent yet. */
interface Pending extends Question {
  /** Whether it needs a command of its own. */
  readonly isAlone: boolean;
  readonly resolve: (answer: Answer) => void;
}

const mastersOf = perObject(() => new Map<unknown, ReplicaQuestions>());

/** Asks the replicas of `backend`, as soon as it is the turn of `question`. */
export function askReplicas(
  backend: Backend,
  question: Question,
): Promise<Answer> {
  const masters = mastersOf(backend);
  const master = backend.masterOf?.(question.claims[0].key);
  const questions = masters.get(master) ?? new ReplicaQuestions(backend);
  masters.set(master, questions);
  return questions.ask(question);
}

/** The questions to the replicas of one server. */
class ReplicaQuestions {
  readonly #backend: Backend;
  readonly #isCluster: boolean;
  /** In the order of their arrival. */
  readonly #pending = new Set<Pending>();
  #underWay = 0;
  /**
   * How many may be under way in a Cluster: one more with each that is confirmed, and only
   * one after one that is not.
   */
  #most = FIRST_IN_CLUSTER;

  constructor(backend: Backend) {
    this.#backend = backend;
    this.#isCluster = backend.masterOf !== undefined;
  }

  ask(question: Question): Promise<Answer> {
    // The replicas may have gone since the last burst.
    if (this.#underWay === 0) {
      this.#most = Math.min(this.#most, FIRST_IN_CLUSTER);
    }
    return new Promise((resolve) => {
      this.#pending.add({ ...question, isAlone: this.#isCluster, resolve });
      this.#sendNext();
    });
  }

  #sendNext(): void {
    while (this.#underWay < (this.#isCluster ? this.#most : 1)) {
      const batch = this.#takeBatch();
      if (batch.length === 0) return;
      const ms = Math.max(...batch.map(({ ms }) => ms));
      const next = () => {
        this.#underWay--;
        this.#sendNext();
      };
      this.#underWay++;
      within(clockOf(this.#backend), ms + LATE_MS, () => this.#send(batch, ms))
        .then(next, next);
    }
  }

  /** Takes out the first question, and those that can share a command with it. */
  #takeBatch(): Pending[] {
    const batch: Pending[] = [];
    let locks = 0;
    for (const question of this.#pending) {
      const { claims, replicas, isAlone } = question;
      if (locks > 0 && (isAlone || replicas !== batch[0].replicas)) continue;
      this.#pending.delete(question);
      if (!question.isWanted()) {
        question.resolve(0);
        continue;
      }
      batch.push(question);
      locks += claims.length;
      if (isAlone || locks >= MOST_AT_ONCE) break;
    }
    return batch;
  }

  async #send(batch: readonly Pending[], ms: number): Promise<void> {
    const claims = batch.flatMap(({ claims }) => claims);
    const [{ replicas }] = batch;
    let answer: Answer;
    try {
      answer = await this.#backend.confirm!(claims, replicas, ms);
    } catch (cause) {
      answer = toFailure("replicate", claims[0].key, cause);
    }
    if (typeof answer === "number") {
      this.#most = answer < replicas ? 1 : this.#most + 1;
    }
    const isShared = batch.length > 1;
    const askAlone = () => {
      for (const one of batch) this.#pending.add({ ...one, isAlone: true });
      this.#sendNext();
    };
    if (isShared && typeof answer === "string") {
      // One is gone. Renewing them tells which; the callers of the others ask again.
      const verdicts = [...await extendAll(this.#backend, claims, true)];
      // Unless it was granted again, with another token.
      if (verdicts.every((it) => it === "done")) return askAlone();
      for (const { claims, resolve } of batch) {
        const own = verdicts.splice(0, claims.length);
        resolve(own.find((it) => it !== "done") ?? 0);
      }
    } else if (isShared && isLasting(answer)) {
      // It may be about one of their keys, or about having them in one command.
      askAlone();
    } else for (const { resolve } of batch) resolve(answer);
  }
}
