/** The smallest possible backend, which has six members and no wait queue. */
import type { Backend, Claim, Clock, Hold } from "@dreamer/utils/lock";

/** Returns a backend that stores its locks in a map, and expires them by `clock`. */
export function minimalBackend(
  clock: Clock,
): Backend & { remove(key: string): void } {
  const locks = new Map<string, { owner: string; endsAt: number }>();
  const held = (key: string) => {
    const lock = locks.get(key);
    return lock !== undefined && lock.endsAt > clock.now() ? lock : undefined;
  };
  const inquire = ({ key, owner }: Hold) => {
    const lock = held(key);
    const leftMs = lock === undefined ? 0 : lock.endsAt - clock.now();
    if (lock?.owner === owner) return { verdict: "done", leftMs } as const;
    return { verdict: lock ? "taken" : "absent", leftMs } as const;
  };
  const set = ({ key, owner, ttlMs }: Claim) =>
    void locks.set(key, { owner, endsAt: clock.now() + ttlMs });
  const release = async (hold: Hold) => {
    const { verdict } = await Promise.resolve(inquire(hold));
    if (verdict === "done") locks.delete(hold.key);
    return verdict;
  };
  return {
    name: "a map",
    clock,
    tryAcquire(claim) {
      const { verdict, leftMs } = inquire(claim);
      const granted = verdict !== "taken";
      if (granted) set(claim);
      return Promise.resolve({ granted, retryAfterMs: leftMs });
    },
    extend(claims) {
      const verdicts = claims.map((claim) => inquire(claim).verdict);
      verdicts.forEach((verdict, i) => verdict === "done" && set(claims[i]));
      return Promise.resolve(verdicts);
    },
    inquire: (hold) => Promise.resolve(inquire(hold)),
    release,
    discard: (claim) => void release(claim),
    remove: (key) => void locks.delete(key),
  };
}
