/** The name of the user who runs this program. */
import { readFileSync } from "node:fs";
import { userInfo } from "node:os";

import process from "../process.ts";

/**
 * The name of the user. Not from $USER, as Bun does: cron does not set it, and `su` keeps
 * it.
 */
export function userName(): string | undefined {
  try {
    const uid = `${process.getuid?.()}`;
    for (const line of readFileSync("/etc/passwd", "utf8").split("\n")) {
      const fields = line.split(":");
      if (fields[2] === uid) return fields[0];
    }
  } catch {
    // Not every system has that file.
  }
  try {
    const { username } = userInfo();
    if (username !== "unknown") return username;
  } catch {
    // A container's user may have no name.
  }
  return process.env.LOGNAME;
}
