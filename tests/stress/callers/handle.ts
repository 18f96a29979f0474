/** Describes a held lock, whether it comes from the library's own API or from a compatible one. */
import type { DistributedLock } from "../../../mod.ts";
import type { Process } from "./worlds/world.ts";

/** The members of `DistributedLock` that the locks of the compatible APIs can imitate. */
export interface Handle {
  readonly keys: readonly string[];
  readonly signal?: AbortSignal;
  readonly remainingMs?: number;
  isAcquired(): boolean;
  release(): Promise<unknown>;
  extend(lease: { ttlMs: number }): Promise<unknown>;
}

/** Whether `handle` is a real `DistributedLock` of `process`. */
export function isDistributedLock(
  handle: Handle | undefined,
  process: Process,
): handle is DistributedLock {
  return handle instanceof process.library.DistributedLock;
}
