/** The kinds of locks that a soak acquires. */
import type { LockOptions } from "../../../mod.ts";
import type { Protocol } from "../servers/clients.ts";

/** Returns a random number in [0, 1). */
export type Random = () => number;

/** Describes one lock to acquire. */
export interface Choice {
  readonly kind: string;
  readonly keys: readonly string[];
  readonly options: LockOptions;
  /** See `SoakEntry`. */
  readonly limit: number | null;
  /** Whether the lock is on a quorum of servers. */
  readonly isQuorum: boolean;
  /** Whether the holder works in a guarded transaction. */
  readonly isGuarded: boolean;
  /** If set, the call uses `once()`, which keeps its result for this many seconds. */
  readonly keep: number | undefined;
}

/** How many keys there are of each kind. */
const KEYS = 2;

type Kind = (random: Random) => Partial<Choice>;

const EVERYWHERE: Readonly<Record<string, Kind>> = {
  exclusive: () => ({}),
  strict: () => ({ options: { localTurns: 0 } }),
  fenced: () => ({ options: { fencing: true } }),
  several: (random) => ({
    keys: Array.from(
      { length: 2 + upTo(2, random) },
      () => keyOf("several", random),
    ),
  }),
  permits: () => ({ limit: 3, options: { permits: 3 } }),
  // Mostly readers, with an occasional writer.
  shared: (random) =>
    random() < 0.3 ? {} : { limit: null, options: { shared: true } },
  once: (random) => ({ keep: random() < 0.5 ? 0 : random() }),
};

/** The kinds of locks for each backend. */
const KINDS: Partial<Record<Protocol, Readonly<Record<string, Kind>>>> = {
  redis: {
    ...EVERYWHERE,
    quorum: () => ({ isQuorum: true }),
    replicated: () => ({ options: { replicas: 1 } }),
  },
  postgres: {
    ...EVERYWHERE,
    // Many transactions last longer than the lease.
    guarded: () => ({ isGuarded: true, options: { autoExtend: false } }),
  },
};

/** Chooses a random lock for the backend that `protocol` names. */
export function choose(protocol: Protocol, random: Random): Choice {
  const kinds = KINDS[protocol]!;
  const kind = pick(Object.keys(kinds), random);
  const { options, ...choice } = kinds[kind](random);
  return {
    kind,
    keys: [keyOf(kind, random)],
    limit: 1,
    isQuorum: false,
    isGuarded: false,
    keep: undefined,
    ...choice,
    options: {
      ttl: 0.5 + random(),
      waitMs: random() < 0.2 ? 0 : 5_000 * random(),
      ...options,
    },
  };
}

/** Returns a random element of `from`. */
export function pick<T>(from: readonly T[], random: Random): T {
  return from[upTo(from.length, random)];
}

/** Returns a random integer in [0, `end`). */
export function upTo(end: number, random: Random): number {
  return Math.floor(random() * end);
}

function keyOf(kind: string, random: Random): string {
  return `soak:${kind}:${upTo(KEYS, random)}`;
}
