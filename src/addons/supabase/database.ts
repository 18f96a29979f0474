/** The database behind supabase-js, which can't send SQL, and calls one function over HTTP instead. */

import {
  BaseDatabase,
  nextSeq,
  parse,
} from "../../backends/postgres/base_database.ts";
import type {
  DataApi,
  SchemaStatus,
} from "../../backends/postgres/data_api.ts";
import type { FunctionName } from "../../backends/postgres/schema.ts";
import type { Hold } from "../../core/backend/backend.ts";
import type { LockBackendError } from "../../core/common/errors.ts";
import { apiFailure } from "./failure.ts";
import { send, type SupabaseRpcClient } from "./request.ts";

/**
 * Sends one request for each call. It never installs, upgrades or sweeps, because the migration
 * installs the schema and schedules the sweep.
 */
export class ApiDatabase extends BaseDatabase implements DataApi {
  readonly adapter = { isMetered: true };
  override readonly withdrawsOnRelease = true;
  readonly #client: SupabaseRpcClient;

  constructor(client: SupabaseRpcClient, keyPrefix = "") {
    super(keyPrefix);
    this.#client = client;
  }

  async call<T>(
    name: FunctionName,
    argument: object,
    action: string,
    key: string,
  ): Promise<T> {
    // The exposed function withdraws the owner's requests that have a lower number.
    const isRelease = name === "release" || name === "force_release";
    const numbered = isRelease ? { ...argument, seq: nextSeq() } : argument;
    try {
      return parse(await send(this.#client, name, numbered));
    } catch (cause) {
      throw this.failure(action, key, cause);
    }
  }

  failure(action: string, key: string, cause: unknown): LockBackendError {
    return apiFailure(action, key, cause);
  }

  async status(): Promise<SchemaStatus> {
    return parse(await send(this.#client, "status", {}));
  }

  /** Does nothing, because each call is sent immediately. */
  sendWaiting(): void {}

  /** Finds no lock that has come back, because each release waits for the disk. */
  flush<T extends Hold>(): Promise<T[]> {
    return Promise.resolve([]);
  }
}
