/**
 * Refreshes an OAuth token only once, because providers revoke a refresh token that is used
 * twice. The first request refreshes it, and the others wait.
 *
 *     export TOKEN_URL=https://auth.example.com/token CLIENT_ID=…
 *     deno run --allow-net=localhost:6379,auth.example.com --allow-env examples/oauth_token.ts ann
 *
 * If the process dies before it has stored the new token, the next one sends the old token
 * again. Many providers accept that for a few seconds.
 */
import { lockKey, once } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { createHash } from "node:crypto";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // Reconnect if a failover has demoted this server.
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
  const text = await redis.get(`tokens:${user}`); // or from your database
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
  const body = await response.json();
  const tokens: Tokens = {
    access: body.access_token,
    refresh: body.refresh_token ?? refresh,
    expiresAt: Date.now() + body.expires_in * 1_000,
  };
  await redis.set(`tokens:${user}`, JSON.stringify(tokens));
}

/** A token that is valid for another minute. */
async function accessToken(user: string): Promise<string> {
  const tokens = await load(user);
  if (tokens.expiresAt > Date.now() + 60_000) return tokens.access;
  // The key depends on the tokens, so a request that still has the old ones finds that
  // they were already refreshed. It is a hash because lock keys are not secret.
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
