/** Looks up the name of the user who runs lock-cli. */
import { readFileSync } from "node:fs";
import { userInfo } from "node:os";

import { tryOrUndefined } from "../failure.ts";
import process from "../system/process.ts";

/**
 * Returns the user's name. Bun's `userInfo()` reads $USER, which cron doesn't set and `su` doesn't
 * change, so we try /etc/passwd first.
 */
export function findUserName(): string | undefined {
  const passwd = tryOrUndefined(() => readFileSync("/etc/passwd", "utf8")) ??
    "";
  for (const line of passwd.split("\n")) {
    const [name, , uid] = line.split(":");
    if (uid === `${process.getuid?.()}`) return name;
  }
  // A container's user may have no name.
  const name = tryOrUndefined(() => userInfo().username) ?? "unknown";
  return name === "unknown" ? process.env.LOGNAME : name;
}
