/** Adds the scenarios that need transactions, batches, or requests that overtake each other. */
import { KEYS, MESSAGE_IDS, type Payment } from "../actor.ts";
import { type Scenario, SCENARIOS } from "../scenarios.ts";

/** The scenarios for PostgreSQL, by name. */
export const POSTGRES_SCENARIOS: Record<string, Scenario> = {
  ...SCENARIOS,
  // A makes one attempt without waiting.
  "attempt": {
    targets: ["A"],
    run: (a, b) => [
      a.at(0, () => a.withLock(a.work(300), { waitMs: 0 })),
      b.at(100, () => b.withLock(b.work(100))),
    ],
  },
  // A gives up just as its turn comes.
  "giving-up": {
    targets: ["A"],
    run: (a, b) => [
      b.at(0, () => b.withLock(b.work(300))),
      a.at(50, () => a.withLock(a.work(100), { waitMs: 245 })),
      b.at(500, () => b.withLock(b.work(100))),
    ],
  },
  // A shortens its lease and extends it again, without awaiting the first reply.
  "two-extensions": {
    targets: ["A"],
    run: (a, b) => [
      a.at(0, () =>
        a.withLock((lock) => {
          lock.extend(2).catch(() => {});
          return lock.extend(20).then(a.work(3_000));
        })),
      b.at(100, () => b.withLock(b.work(100))),
    ],
  },
  // A waits for the lock, and then guards a transaction with it.
  "guard": {
    targets: ["A"],
    run: (a, b) => [
      b.at(0, () => b.withLock(b.work(300))),
      a.at(50, () => a.withLock(a.guarded(a.work(300)))),
      b.at(400, () => b.withLock(b.work(100))),
    ],
  },
  // If A has a single connection, a release and an attempt share a statement.
  "batch": {
    targets: ["A"],
    run: (a, b) => [
      a.at(0, () => a.withLock(a.work(100), {}, KEYS.slice(1))),
      a.at(100.25, () => a.withLock(a.work(300), {}, ["lock:c"])),
      a.at(100.25, () => a.withLock(a.work(300))),
      b.at(200, () => b.withLock(b.work(100))),
    ],
  },
  // A handles more messages than it has connections, so its reads and its results share statements.
  // It has used its pool before, and B gets all messages again afterwards.
  "busy-results": {
    targets: ["A"],
    run(a, b) {
      const work = a.workUntil(500);
      return [
        a.at(0, () => a.withLock(a.work(10))),
        // A busy service keeps running, so it isn't frozen while writes wait for a connection.
        a.at(600, a.work(100)),
        ...MESSAGE_IDS.flatMap((id) => {
          const payments: Payment[] = [];
          return [
            a.at(200, () => a.runIdempotent(work, payments, id)),
            b.at(1_000, () => b.runIdempotent(b.work(100), payments, id)),
          ];
        }),
      ];
    },
  },
};
