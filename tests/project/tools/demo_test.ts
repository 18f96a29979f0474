/** The demo runs to its end in a fresh clone, on a machine that has Bun but no Node. */
import { cpSync, mkdirSync, mkdtempSync, rmSync, symlinkSync } from "node:fs";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import process from "node:process";
import { assertEquals, assertStringIncludes } from "@std/assert";

import { installBun } from "../../../tools/install.mjs";
import { capture, ROOT } from "../../../tools/support/programs.mjs";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";

test(
  "bun run demo needs neither Node nor the packages of the tests",
  async () => {
    await using server = await startRedis();
    const cwd = mkdtempSync(join(tmpdir(), "lock-demo-"));
    try {
      const filter = (path: string) =>
        ![".git", "dist", "node_modules"].includes(basename(path));
      cpSync(ROOT, cwd, { recursive: true, filter });
      const PATH = join(cwd, "bin");
      mkdirSync(PATH);
      symlinkSync(await installBun(), join(PATH, "bun"));
      symlinkSync("/bin/sh", join(PATH, "sh"));
      // npm names its Node in these two variables, where Bun would find it.
      const { NODE: _, npm_node_execpath: __, ...inherited } = process.env;
      const env = { ...inherited, PATH, REDIS_URL: server.url };
      const { code, output } = await capture(join(PATH, "bun"), [
        "run",
        "demo",
        "3",
      ], { cwd, env });
      assertEquals(code, 0, output);
      assertStringIncludes(output, "Four Bun processes");
    } finally {
      rmSync(cwd, { recursive: true });
    }
  },
  { timeoutMs: 120_000 },
);
