/**
 * Two requests refresh the same OAuth token, and the provider revokes it: each refresh
 * token may be used once. Here the first request refreshes it, and the others wait.
 *
 *     TOKEN_URL=https://… CLIENT_ID=… deno run -A examples/oauth_token.ts ann
 *
 * If the process dies after the provider has answered and before the new token is stored,
 * the next one sends the old token again. Most providers accept that for some seconds.
 */
import { lockKey, once } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { createHash } from "node:crypto";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

interface Tokens {
  access: string;
  refresh: string;
  /** In milliseconds since 1970. */
  expiresAt: number;
}

async function load(user: string): Promise<Tokens> {
  const text = await redis.get(`tokens:${user}`); // … or from your database
  if (text === null) throw new Error(`${user} has to log in`);
  return JSON.parse(text);
}

async function refresh(user: string, { refresh }: Tokens): Promise<void> {
  const response = await fetch(process.env.TOKEN_URL!, {
    method: "POST",
    body: new URLSearchParams({
      grant_type: "refresh_token",
      refresh_token: refresh,
      client_id: process.env.CLIENT_ID ?? "",
    }),
    signal: AbortSignal.timeout(10_000),
  });
  if (!response.ok) throw new Error(`The provider said ${response.status}`);
  const answer = await response.json();
  const tokens: Tokens = {
    access: answer.access_token,
    refresh: answer.refresh_token ?? refresh,
    expiresAt: Date.now() + answer.expires_in * 1_000,
  };
  await redis.set(`tokens:${user}`, JSON.stringify(tokens));
}

/** A token that is valid for another minute. */
async function accessToken(user: string): Promise<string> {
  const tokens = await load(user);
  if (tokens.expiresAt > Date.now() + 60_000) return tokens.access;
  // Old and new tokens have different locks, so a request that still has the old ones
  // finds that they were used. A hash, as the keys of locks are no secret.
  const hash = createHash("sha256").update(JSON.stringify(tokens)).digest(
    "hex",
  );
  await once(redis, lockKey("oauth", hash), () => refresh(user, tokens), {
    keep: 3_600,
    ttl: 10,
  });
  return (await load(user)).access;
}

console.log(await accessToken(process.argv[2] ?? "ann"));
await redis.quit();
