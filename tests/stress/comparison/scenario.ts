/** Defines a scenario, and the servers and clients that it can use. */
import type { RedisServer } from "../../support/redis/server.ts";
import type { Server } from "../servers/server.ts";
import type { Client } from "./client.ts";
import type { GroupKind } from "../servers/clients.ts";

/** The servers and processes of one run, which no other run shares. */
export interface Stage {
  /** The server with the lock, or the first of several. */
  readonly server: Server;
  readonly servers: readonly Server[];
  /** The first server as a `RedisServer`, in scenarios with `redisOnly`. */
  readonly redis: RedisServer;
  /** The client that gets the lock first. */
  readonly holder: Client;
  /** The client that should get the lock next. */
  readonly waiter: Client;
  /** A third client, in scenarios with `hasThird`. */
  readonly third: Client;
  /** All two or three clients. */
  readonly clients: readonly Client[];
  readonly key: string;
  readonly leaseMs: number;
  /** Makes the replica the primary, in scenarios with a `topology`. */
  failOver(): Promise<void>;
  /** Records the time of the fault, from which the table measures its durations. */
  markFault(): void;
  sleep(ms: number): Promise<void>;
}

/** A scenario, which tests one fault. */
export interface Scenario {
  /** The description of the fault in the table. */
  readonly title: string;
  /** The lease of all locks, in milliseconds. Default: 2,000. */
  readonly leaseMs?: number;
  /** How many independent servers the lock is spread over. Default: 1. */
  readonly servers?: number;
  /** How clients discover the primary. By default, they connect to a fixed address. */
  readonly topology?: GroupKind;
  /** Whether the servers keep their data across a restart. */
  readonly isDurable?: boolean;
  /** Limits the scenario to Redis. The table shows this short reason in PostgreSQL's column. */
  readonly redisOnly?: string;
  readonly hasThird?: boolean;
  /** Whether the scenario only applies to libraries that can cancel a wait. */
  readonly needsCancel?: boolean;
  /** Whether the holder must keep its lock through the fault. */
  readonly isSurvivable?: boolean;
  /**
   * Whether a second holder is unavoidable. If so, a library fails only if the register accepts a
   * stale write.
   */
  readonly needsFencing?: boolean;
  run(stage: Stage): Promise<void>;
}
