/** Reads the commands in docs/clients.md that give a Redis user the permissions for locks. */
import { readFileSync } from "node:fs";

const PAGE = new URL("../../../docs/clients.md", import.meta.url);

/** Returns the commands for a single server and for a Cluster, split as a shell would do it. */
export function documentedUser(): string[][] {
  const commands = readFileSync(PAGE, "utf8")
    .matchAll(/^redis-cli (ACL SETUSER (?:.*\\\n)*.*)$/gm);
  return Array.from(
    commands,
    ([, command]) =>
      command.match(/'[^']*'|[^\s\\']+/g)!
        .map((word) => word.replaceAll("'", "")),
  );
}
