/** The installation of servers survives interruptions, and says what to do where it can't work. */
import { execFileSync } from "node:child_process";
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import process from "node:process";
import { assertEquals, assertMatch } from "@std/assert";

import { spawnScript } from "../../support/processes/process.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const installer = new URL("../../../tools/test/servers.mjs", import.meta.url);
const unpacker = new URL("../../support/programs/unpacker.ts", import.meta.url);

/** Imitations of the two programs. With `STALL`, apt-get waits until its parent has ended. */
const PROGRAMS = {
  "apt-get": `
    for arg; do case $arg in Dir::Cache::Archives=*) : > "\${arg#*=}/redis.deb" ;; esac; done
    [ "$STALL" ] || exit 0
    : > "$STALL"
    while kill -0 $PPID; do sleep 0.1; done`,
  dpkg: `
    mkdir -p "$3/usr/bin"
    printf '#!/bin/sh\\necho "$@"' > "$3/usr/bin/redis-check-rdb"
    chmod +x "$3/usr/bin/redis-check-rdb"`,
};

function createMachine() {
  const home = mkdtempSync(join(tmpdir(), "lock $home 'of ann' "));
  const [bin, cache] = [join(home, "bin"), join(home, "cache")];
  mkdirSync(bin);
  for (const [name, code] of Object.entries(PROGRAMS)) {
    writeFileSync(join(bin, name), `#!/bin/sh${code}\n`, { mode: 0o755 });
  }
  return {
    home,
    cache,
    env: { PATH: bin + delimiter + process.env.PATH, LOCK_TEST_CACHE: cache },
    [Symbol.dispose]: () => rmSync(home, { recursive: true }),
  };
}

for (const [signal, leftovers] of [["SIGINT", 0], ["SIGKILL", 1]] as const) {
  test(`a download that ${signal} has interrupted is removed and repeated`, async () => {
    using machine = createMachine();
    const STALL = join(machine.home, "stalled");
    await using first = spawnScript(unpacker, [], { ...machine.env, STALL });
    await until("the download has started", () => existsSync(STALL));
    first.kill(signal);
    await first.exited;
    assertEquals(readdirSync(machine.cache).length, leftovers);

    await using second = spawnScript(unpacker, [], machine.env);
    assertEquals((await second.exited).code, 0, second.stderr);
    assertEquals(readdirSync(machine.cache), ["redis-tools"]);
    const server = join(machine.cache, "redis-tools/launchers/redis-server");
    assertEquals(String(execFileSync(server, ["--port", "1"])), "--port 1\n");
  });
}

test("without apt or brew, one line says what to install", async () => {
  await using script = spawnScript(installer, [], {
    PATH: "/nonexistent",
    LOCK_TEST_CACHE: "/nonexistent",
  });
  assertEquals((await script.exited).code, 1);
  assertMatch(script.stderr, /^Cannot install Redis.* install redis.*\n$/);
});
