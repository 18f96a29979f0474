/** Describes the client of a simulated machine, and what the checker may expect of it. */
import type { Duplex } from "node:stream";

import type { DistributedLock, LockEvent, LockTarget } from "../../../mod.ts";
import type { Modules } from "./program.ts";
import type { Random } from "./random.ts";

/** A client, or a quorum of them. A missing trait is false. */
export interface Client {
  readonly name: string;
  readonly target: LockTarget;
  /** Whether the client reports reconnects, which lets the library resend lost releases. */
  readonly showsReconnects?: boolean;
  /** Whether the client supports the option `replicas`. */
  readonly supportsReplicas?: boolean;
  /** Whether the client uses other connections while one is unresponsive. */
  readonly hasSpareConnections?: boolean;
  /** Whether the client sends a request again without telling the library. */
  readonly hidesResends?: boolean;
  /** Whether the library has to assume that, so that no reply can confirm a lease that may have ended. */
  readonly isDistrusted?: boolean;
  /** Runs `work` in a transaction that `lock` guards, and resolves if that commits. */
  guard?(lock: DistributedLock, work: () => Promise<unknown>): Promise<void>;
  close(): void;
}

/** What is needed to open a client. */
export interface Dependencies {
  readonly modules: Modules;
  readonly random: Random;
  /** Observes the locks of a client that comes with its backend, as those of PostgreSQL do. */
  readonly onEvent?: ((event: LockEvent) => void) | undefined;
  connect(port: number): Duplex;
}
