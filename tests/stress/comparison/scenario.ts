/** What a scenario is, and what it can use. */
import type { RedisServer } from "../../support/redis_server.ts";
import type { Server } from "../servers/server.ts";
import type { Client } from "./client.ts";
import type { GroupKind } from "./libraries/clients.ts";

/** The servers and processes of one run; nobody else uses them. */
export interface Stage {
  /** The server with the lock, or the first of several. */
  readonly server: Server;
  readonly servers: readonly Server[];
  /** The first one, in scenarios with `redisOnly`. */
  readonly redis: RedisServer;
  /** Gets the lock first. */
  readonly holder: Client;
  /** Is to get it next. */
  readonly waiter: Client;
  /** A third client, in scenarios with `hasThird`. */
  readonly third: Client;
  /** All of them. */
  readonly clients: readonly Client[];
  readonly key: string;
  readonly leaseMs: number;
  /** Makes the replica the primary, in scenarios with a `topology`. */
  failOver(): Promise<void>;
  /** Marks the moment of the fault, from which the report counts. */
  markFault(): void;
  sleep(ms: number): Promise<void>;
}

/** One fault. */
export interface Scenario {
  /** What happens, as the table says it. */
  readonly title: string;
  /** The lease of all locks. Default: 2,000. */
  readonly leaseMs?: number;
  /** How many independent servers the lock is spread over. Default: 1. */
  readonly servers?: number;
  /** How clients find the server, which has a replica. Default: by its address. */
  readonly topology?: GroupKind;
  /** Whether the servers have their data again after a restart. */
  readonly isDurable?: boolean;
  /** Why it can't happen with PostgreSQL, in a few words. */
  readonly redisOnly?: string;
  readonly hasThird?: boolean;
  /** Whether it is only for libraries that can cancel a wait. */
  readonly needsCancel?: boolean;
  /** Whether the fault is one that the holder's lock has to survive. */
  readonly isSurvivable?: boolean;
  /**
   * Whether no lock can prevent a second holder here. Then the writes that the
   * register accepts count, and not what the holders believed.
   */
  readonly needsFencing?: boolean;
  run(stage: Stage): Promise<void>;
}
