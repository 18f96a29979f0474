/** A real shell reads the commands that lock-cli and the status page suggest as they are meant. */
import { assertEquals } from "@std/assert";
import { existsSync } from "node:fs";

import { formatFreeCommand } from "../../src/addons/page/browser/command.ts";
import { useRedis } from "../../tests/support/servers.ts";
import { test } from "../../tests/support/test.ts";
import { which } from "../../tools/system/find.mjs";
import {
  escapeForTerminal,
  quoteKeyForShell,
} from "../src/terminal/escaping.ts";
import { formatCommandLine } from "../src/terminal/passwords.ts";
import { callShared, launch } from "./support/cli.ts";
import { MARKER, TEXTS } from "./support/texts.ts";

const server = useRedis();

const KEYS = [
  ...TEXTS,
  "%self",
  "two  spaces",
  "no\xa0break",
  "a\nb",
  "\x1b[2J\x85\u2028\u202e",
  "\t1%s\\n!! ü😀",
  `\r\\';touch ${MARKER};'")`,
];
const WITH_DASH = ["-y", "--yes", "-v\tx"];
const WITH_LAST_BREAK = ["a\n", "a\r\n\n", "\n", "a\\\n"];
const ALL = [...KEYS, ...WITH_DASH, ...WITH_LAST_BREAK];

/** The options with which each shell ignores the user's settings. */
const SHELLS = { sh: [], bash: [], zsh: ["-f"], fish: ["--no-config"] };

for (const [shell, options] of Object.entries(SHELLS)) {
  const testInShell = (name: string, fn: () => Promise<void>) => {
    if (which(shell)) test(`${shell} ${name}`, fn);
    else test.unavailable(`${shell} ${name}`, `${shell} is not on PATH`);
  };

  /** Returns the words that the shell finds in `line`. */
  const wordsIn = async (line: string) => {
    const script = `printf '%s|' ${line}`;
    const env = { LC_ALL: "C.UTF-8" };
    const pasted = launch(shell, [...options, "-c", script], { env });
    assertEquals(await pasted.exited, 0, pasted.stderr);
    assertEquals(existsSync(MARKER), false);
    return pasted.stdout.split("|").slice(0, -1);
  };

  testInShell("reads a word that lock-cli suggests as its text", async () => {
    const texts = [...ALL, ""];
    assertEquals(await wordsIn(formatCommandLine(texts)), texts);
    assertEquals(await wordsIn(texts.map(quoteKeyForShell).join(" ")), texts);
  });

  testInShell("reads the key in the status page's command", async () => {
    assertEquals(
      await wordsIn(ALL.map(formatFreeCommand).join(" ")),
      ALL.flatMap((
        key,
      ) => ["lock-cli", "free", ...WITH_DASH.includes(key) ? ["--"] : [], key]),
    );
  });
}

test("a suggested word can't control a terminal, and breaks its line only at its end", () => {
  const show = (
    key: string,
  ) => [
    formatCommandLine([key]),
    quoteKeyForShell(key),
    formatFreeCommand(key)!,
  ];
  for (const line of [...KEYS, ...WITH_DASH].flatMap(show)) {
    assertEquals(escapeForTerminal(line), line);
  }
  for (const line of WITH_LAST_BREAK.flatMap(show)) {
    const start = line.replace(/'\n+'$/, "");
    assertEquals(escapeForTerminal(start), start);
  }
});

test("the status page's command frees a key that looks like an option", async () => {
  await server.command("SET", "--json", "theirs", "EX", 600);
  const [, free, ...operands] = formatFreeCommand("--json")!.split(" ");
  await callShared([free, "--yes", ...operands], {
    env: { LOCK_SERVER: server.url },
  });
  assertEquals(await server.command("EXISTS", "--json"), 0);
});

test("the status page suggests no command for a key that can't be an argument", () => {
  assertEquals(formatFreeCommand("lock:a\0b"), undefined);
});
