/**
 * Upgrades the clients of the tests to their newest versions, regardless of the manifests. It is
 * meant for the weekly CI run, whose working copy is thrown away.
 */
import { spawnSync } from "node:child_process";
import process from "node:process";

import { installDeno, ROOT } from "../install.mjs";

const CLIENTS = [
  ...["ioredis", "redis", "@upstash/redis", "@valkey/valkey-glide"],
  ...["pg", "postgres", "@electric-sql/pglite"],
];

const latest = CLIENTS.map((name) => `${name}@latest`);
run("npm", ["install", "--prefix", "tests", "--no-audit", ...latest]);
run(await installDeno(), ["outdated", "--update", "--latest", ...CLIENTS]);

function run(program, args) {
  const { status } = spawnSync(program, args, { cwd: ROOT, stdio: "inherit" });
  if (status !== 0) process.exit(1);
}
