/** The database behind supabase-js, which can't send SQL, and calls one function over HTTP instead. */

import {
  BaseDatabase,
  nextSequenceNumber,
  parseJsonReply,
} from "../../backends/postgres/base_database.ts";
import type {
  DataApi,
  SchemaStatus,
} from "../../backends/postgres/data_api.ts";
import type { FunctionName } from "../../backends/postgres/schema.ts";
import type { Hold } from "../../core/backend/backend.ts";
import type { LockBackendError } from "../../core/common/errors.ts";
import { toApiBackendError } from "./failure.ts";
import { sendOperationOrThrow, type SupabaseRpcClient } from "./request.ts";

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

  async callFunction<T>(
    name: FunctionName,
    argument: object,
    action: string,
    key: string,
  ): Promise<T> {
    // The exposed function withdraws the owner's requests that have a lower number.
    const isRelease = name === "release" || name === "force_release";
    const fullArgument = isRelease
      ? { ...argument, seq: nextSequenceNumber() }
      : argument;
    try {
      return parseJsonReply(
        await sendOperationOrThrow(this.#client, name, fullArgument),
      );
    } catch (cause) {
      throw this.toBackendError(action, key, cause);
    }
  }

  toBackendError(
    action: string,
    key: string,
    cause: unknown,
  ): LockBackendError {
    return toApiBackendError(action, key, cause);
  }

  async fetchStatus(): Promise<SchemaStatus> {
    return parseJsonReply(
      await sendOperationOrThrow(this.#client, "status", {}),
    );
  }

  /** Does nothing, because each call is sent immediately. */
  sendBatchesNow(): void {}

  /** Finds no lock that has come back, because each release waits for the disk. */
  flushAndFindHeld<T extends Hold>(): Promise<T[]> {
    return Promise.resolve([]);
  }
}
