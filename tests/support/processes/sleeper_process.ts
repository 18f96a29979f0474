/** Starts a process that keeps checking whether it still holds its locks. */
import type { ClientKind } from "../redis/clients.ts";
import { type Script, spawnScript } from "./process.ts";
import type { RedisServer } from "../redis/server.ts";

const SLEEPER = new URL("../programs/sleeper.ts", import.meta.url);

/** Starts a process that holds one lock for each of `checks`, and watches it with that check. */
export function spawnSleeper(
  mode: "watch" | "block" | "keep",
  kind: ClientKind,
  { url }: RedisServer,
  key: string,
  ttl: number,
  ...checks: string[]
): Script {
  return spawnScript(SLEEPER, [mode, kind.name, url, key, ttl, `${checks}`]);
}
