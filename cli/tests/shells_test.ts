/**
 * A key stays text in a real shell, whether Tab inserts it or the user copies it from a message.
 */
import { assertEquals, assertStringIncludes } from "@std/assert";
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";

import { useRedis } from "../../tests/support/servers.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/time/until.ts";
import { which } from "../../tools/system/find.mjs";
import { findCompletionScript } from "../src/arguments/completion.ts";
import { escapeForTerminal } from "../src/terminal/escaping.ts";
import { callShared, scratchFile } from "./support/cli.ts";
import { openTerminal, terminalMissing, word } from "./support/terminal.ts";
import { MARKER, TEXTS } from "./support/texts.ts";

const server = useRedis();

const SHELLS = {
  bash: { start: "bash --norc -i", setUp: "" },
  zsh: { start: "zsh -f -i", setUp: "autoload compinit; compinit -u -D" },
};
type Shell = keyof typeof SHELLS;

/**
 * Types `lock-cli free` with each of `inputs` at a terminal, and returns the arguments that follow
 * `free` in each call. A function stands in for lock-cli, and lists the `keys` as `ls -q` does.
 */
async function typeInto(
  shell: Shell,
  keys: readonly string[],
  inputs: readonly string[],
): Promise<string[]> {
  const [script, calls] = [scratchFile("rc"), scratchFile("calls")];
  writeFileSync(calls, "");
  writeFileSync(
    script,
    `${SHELLS[shell].setUp}
${findCompletionScript(shell)}
lock-cli() {
  if [ "$1" = free ]; then shift; (IFS='|'; printf '%s\\n' "$*") >> ${calls}; return; fi
  for key in ${keys.map(escapeForTerminal).map(word).join(" ")}; do
    case "$key" in ${
      shell === "zsh" ? "${~5}" : "$5"
    }) printf '%s\\n' "$key" ;; esac
  done
}
PS1='ready> '`,
  );
  await using terminal = openTerminal(`exec ${SHELLS[shell].start}`, {
    env: { LC_ALL: "C.UTF-8", HISTFILE: "", INPUTRC: "/dev/null" },
  });
  terminal.type(`. ${script}\n`);
  await terminal.shows(/ready>/);
  const read = () => readFileSync(calls, "utf8").split("\n").slice(0, -1);
  for (const [i, input] of inputs.entries()) {
    terminal.type(`lock-cli free ${input}\n`);
    await until(
      `${shell} runs ${escapeForTerminal(input)}`,
      () => read().length > i,
    );
  }
  assertEquals(existsSync(MARKER), false);
  return read();
}

function testIn(shell: Shell, name: string, fn: () => Promise<void>): void {
  const missing = which(shell) ? terminalMissing() : `${shell} is not on PATH`;
  if (missing === undefined) test(`${shell} ${name}`, fn);
  else test.unavailable(`${shell} ${name}`, missing);
}

for (const shell of ["bash", "zsh"] as const) {
  testIn(
    shell,
    "completes a key as one word, and never expands it",
    async () => {
      const keys = TEXTS.map((text, i) => `k${i}:${text}`);
      const inputs = TEXTS.map((_, i) => `k${i}:\t`);
      assertEquals(await typeInto(shell, keys, inputs), keys);
    },
  );

  testIn(shell, "completes a key that is partly quoted", async () => {
    const calls = [
      ["'a:Q1 r\t", "a:Q1 report"],
      ['"a:Q1 r\t', "a:Q1 report"],
      ["a:'Q1 r\t", "a:Q1 report"],
      ["a:Q1\\ r\t", "a:Q1 report"],
      ["'a:Q1 'r\t", "a:Q1 report"],
      ["'b:[$\t", "b:[$x]"],
      ["c:ann@e\t", "c:ann@example"],
      // The first Tab inserts what two keys have in common.
      ["d:\t\ty\t", "d:x y"],
    ];
    const keys = [...calls.map(([, key]) => key), "d:x z"];
    assertEquals(
      await typeInto(shell, [...new Set(keys)], calls.map(([input]) => input)),
      calls.map(([, key]) => key),
    );
  });

  testIn(shell, "expands no key inside an open quote", async () => {
    const keys = [`a$(touch ${MARKER})`, `b'$(touch ${MARKER})'`];
    // Bash offers nothing here, so the user has to close the quote.
    const calls = shell === "bash"
      ? [['"a\t"', "a"], ["'b\t'", "b"]]
      : [['"a\t', keys[0]], ["'b\t", keys[1]]];
    assertEquals(
      await typeInto(shell, keys, calls.map(([input]) => input)),
      calls.map(([, key]) => key),
    );
  });

  testIn(
    shell,
    "offers no key that would become an option or another key",
    async () => {
      const keys = ["--yes", "a\nb", "a\x1b[2J", "other"];
      assertEquals(await typeInto(shell, keys, ["\t", "a\t"]), ["other", "a"]);
    },
  );

  testIn(shell, "completes the name of a file as one word", async () => {
    const folder = scratchFile(shell);
    const file = `${folder}/my $HOME.pem`;
    mkdirSync(folder);
    writeFileSync(file, "");
    const calls = await typeInto(shell, [], [`--cacert ${folder}/m\t`]);
    assertEquals(calls, [`--cacert|${file}`]);
  });
}

test("a hint quotes its key for a shell", async () => {
  const env = { LOCK_SERVER: server.url };
  await callShared(["acquire", "lock:$(id)", "--ttl", "1m"], { env });
  const shown = await callShared(["show", "$(id)"], { env });
  assertStringIncludes(shown.stderr, "did you mean 'lock:$(id)'?");
  const refused = await callShared(["run", "$(id)", "--", "true"], {
    env: { LOCK_SERVER: `${server.url}?keyPrefix=app:` },
  });
  assertStringIncludes(refused.stderr, "write 'app:$(id)'");
});
