/** The servers of the tests ignore the developer's settings, and never stay suspended. */
import { chmodSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import {
  isSuspended,
  listProcesses,
  trySendSignal,
} from "../../../cli/src/system/processes.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const freezer = new URL("../../support/programs/freezer.ts", import.meta.url);

function descendantsOf(pid: number): number[] {
  return listProcesses().filter(({ parentPid }) => parentPid === pid)
    .flatMap((child) => [child.pid, ...descendantsOf(child.pid)]);
}

test("servers start despite PG… variables, and are resumed if the test that froze them is killed", async () => {
  const TMPDIR = mkdtempSync(join(tmpdir(), "lock-freezer-"));
  chmodSync(TMPDIR, 0o755);
  await using script = spawnScript(freezer, [], {
    TMPDIR,
    PGSSLMODE: "require",
  });
  await script.next("frozen");
  const pids = descendantsOf(script.pid);
  try {
    await until(
      "the servers are suspended",
      () => pids.filter(isSuspended).length > 2,
    );
    script.kill("SIGKILL");
    await until("no process is suspended", () => !pids.some(isSuspended));
  } finally {
    for (const pid of pids) trySendSignal(pid, "SIGKILL");
    rmSync(TMPDIR, { recursive: true, maxRetries: 20 });
  }
});
