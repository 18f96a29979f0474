/** Checks the list of servers, and connects to Redis or PostgreSQL. */
import type { LockEvent } from "@dreamer/utils/lock";

import type { Servers } from "./connected.ts";
import { throwUsageError } from "../failure.ts";
import type { Address, PostgresAddress, RedisAddress } from "./addresses.ts";
import { readCaCertificatesOrThrow } from "./certificates.ts";
import { connectToRedis } from "./redis.ts";

/** Connects to one server, or to several as a quorum. Throws a `CliError` if that fails. */
export async function connectToServers(
  addresses: readonly Address[],
  cacert: string | undefined,
  onEvent?: (event: LockEvent) => void,
): Promise<Servers> {
  const [address] = addresses;
  if (addresses.length > 1 && addresses.some(isPostgres)) {
    throwUsageError(
      "a quorum needs Redis servers; pass only one PostgreSQL URL",
    );
  }
  if (addresses.length === 2) {
    throwUsageError(
      "two servers cannot form a quorum; pass one, or at least three",
    );
  }
  const names = addresses.map(({ name }) => name);
  const duplicateName = names.find((name, i) => names.indexOf(name) < i);
  if (duplicateName !== undefined) {
    throwUsageError(
      `a quorum needs different servers, but ${duplicateName} is listed twice`,
    );
  }
  const ca = cacert === undefined
    ? undefined
    : readCaCertificatesOrThrow(cacert, "--cacert");
  if (isPostgres(address)) {
    // This is imported here so that users of Redis don't have to load it.
    const { connectToPostgres } = await import("./postgres.ts");
    return await connectToPostgres(address, ca, onEvent);
  }
  const redisAddresses = addresses as RedisAddress[];
  const isUnencrypted = redisAddresses.some(({ host }) => host !== undefined) &&
    !redisAddresses.some(({ isSecure }) => isSecure);
  if (ca !== undefined && isUnencrypted) {
    throwUsageError("--cacert needs TLS, so write rediss:// in the URL");
  }
  return await connectToRedis(redisAddresses, ca, onEvent);
}

function isPostgres(address: Address): address is PostgresAddress {
  return "url" in address;
}
