/** The demo's Redis connections, which fail immediately and never resend a command. */
import { Redis } from "ioredis";

/** Returns a connected client, or throws an error that gives the reason but not the URL. */
export async function openClient(url: string): Promise<Redis> {
  const redis = new Redis(url, {
    lazyConnect: true,
    connectTimeout: 5_000,
    maxRetriesPerRequest: 0,
    retryStrategy: () => null,
  });
  let last: { code?: string; message?: string } = {};
  redis.on("error", (error) => last = error);
  try {
    await redis.connect();
    await redis.ping();
    return redis;
  } catch (error) {
    close(redis);
    // Only the first word of the server's reply is safe, because the rest may quote a password.
    const { code = last.code, message } = error as typeof last;
    const word = /^[A-Z]{2,}\b/.exec(last.message ?? message ?? "")?.[0];
    throw new Error(
      `Cannot connect to the Redis server (${code ?? word ?? "no reply"})`,
    );
  }
}

/** Disconnects. On a client that has already ended, disconnect() would start a timer of 2 s. */
export function close(redis: Redis): void {
  if (redis.status !== "end") redis.disconnect();
}

/** Appends to the shared log. The log expires, in case the demo is killed before deleting it. */
export async function appendToLog(
  redis: Redis,
  logKey: string,
  entry: string,
): Promise<void> {
  await Promise.all([redis.rpush(logKey, entry), redis.expire(logKey, 600)]);
}
