/** Looks up the name of the user who runs lock-cli. */
import { readFileSync } from "node:fs";
import { userInfo } from "node:os";

import { tryOrUndefined } from "../failure.ts";
import process from "../system/process.ts";

/**
 * Returns the name of the user who runs lock-cli. We try /etc/passwd first, because Bun's
 * `userInfo()` reads $USER, which cron doesn't set and `su` doesn't change.
 */
export function findUserName(): string | undefined {
  const passwd = tryOrUndefined(() => readFileSync("/etc/passwd", "utf8")) ??
    "";
  for (const line of passwd.split("\n")) {
    const [name, , uid] = line.split(":");
    if (uid === `${process.getuid?.()}`) return name;
  }
  // In a container, the user may have no name, and `userInfo()` may throw.
  const name = tryOrUndefined(() => userInfo().username) ?? "unknown";
  return name === "unknown" ? process.env.LOGNAME : name;
}
