/**
 * The database behind supabase-js. That client can't send SQL, so every call goes over HTTP to one
 * RPC function.
 */

import {
  BaseDatabase,
  nextSequenceNumber,
  parseJsonWithoutNulls,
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
 * Sends one HTTP request for each call. It never installs or upgrades the schema, and never deletes
 * expired rows, because the SQL from `migration()` takes care of all that.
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
    // Give a release a sequence number. The RPC function then withdraws the owner's requests that
    // have a lower number, so that such a request can't acquire the lock again if the gateway
    // repeats it later.
    const isRelease = name === "release" || name === "force_release";
    const fullArgument = isRelease
      ? { ...argument, seq: nextSequenceNumber() }
      : argument;
    try {
      return parseJsonWithoutNulls(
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
    return parseJsonWithoutNulls(
      await sendOperationOrThrow(this.#client, "status", {}),
    );
  }

  /** Does nothing, because each call is sent immediately. */
  sendBatchesNow(): void {}

  /** Does nothing, because through the Data API, each release already waits for the disk. */
  flushAndFindHeld<T extends Hold>(): Promise<T[]> {
    return Promise.resolve([]);
  }
}
