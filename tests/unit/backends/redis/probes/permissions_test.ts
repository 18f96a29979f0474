/** The permission check understands the refusals of different servers. */
import { assertEquals } from "@std/assert";

import type { RedisAdapter } from "../../../../../src/backends/redis/clients/adapter.ts";
import { Probe } from "../../../../../src/backends/redis/probes/probe.ts";
import { testInFakeTime } from "../../../../support/time/fake_time.ts";

const NOT_FROM_SCRIPTS =
  "ERR This Redis command is not allowed from script script: 9ab3, on " +
  "@user_script:14.";

/** The expected error for a plain lock and for a waiter, or "" if the check passes. */
const cases: [what: string, reply: unknown, plain: string, waiting: string][] =
  [
    ["a test double", 1, "", ""],
    [
      "TIME refused",
      [`TIME ${NOT_FROM_SCRIPTS}`, "heeded"],
      "",
      "the server refuses TIME in scripts, which waiting and fencing need",
    ],
    [
      "TIME refused, in spite of pcall()",
      new Error(NOT_FROM_SCRIPTS),
      "",
      "the server refuses TIME in scripts, which waiting and fencing need",
    ],
    // The wordings of Redis 6.2, of Redis 7.0, and of Redis 7.2 and Valkey.
    ...[
      "@user_script: 3: The user executing the script can't run this command",
      "ERR The user executing the script can't run this command or subcommand",
      "ERR ACL failure in script: User app has no permissions to run the " +
      "'del' command",
    ].map((text): [string, unknown, string, string] => {
      const what = "the server refuses DEL in scripts, which locks need";
      return [`DEL refused: ${text}`, [`DEL ${text}`, "heeded"], what, what];
    }),
    ...[
      [
        "ERR unknown command 'EVALSHA', with args beginning with: '9ab3'",
        "; it does not support EVALSHA, so it may be a Sentinel",
      ],
      ["NOPERM User app has no permissions to run the 'evalsha' command"],
      ["ERR This instance has Lua scripting support disabled"],
    ].map(([text, why = ""]): [string, unknown, string, string] => {
      const what =
        `the server refuses EVAL and EVALSHA, which locks need${why}`;
      return [text, new Error(text), what, what];
    }),
    [
      "a replica",
      ["DEL READONLY You can't write against a read only replica.", "heeded"],
      "",
      "",
    ],
    [
      "a wrong password",
      new Error(
        "WRONGPASS invalid username-password pair or user is disabled.",
      ),
      "the server replied with WRONGPASS",
      "the server replied with WRONGPASS",
    ],
    [
      "a transient error",
      new Error("LOADING Redis is loading"),
      "the server replied with LOADING",
      "the server replied with LOADING",
    ],
    [
      "a generic error",
      new Error("ERR internal error"),
      "the server replied with ERR",
      "the server replied with ERR",
    ],
  ];

for (const [what, reply, ...expected] of cases) {
  testInFakeTime(
    `the permission check handles this reply: ${what}`,
    async () => {
      const port: RedisAdapter = {
        setIfAbsent: () => Promise.resolve("OK"),
        eval: () =>
          reply instanceof Error
            ? Promise.reject(reply)
            : Promise.resolve(reply),
      };
      const commandSets = ["without TIME", "with TIME"] as const;
      for (const [i, commands] of commandSets.entries()) {
        const rights = new Probe(port);
        const message = await rights.ensurePermissions("k", commands)
          .then(() => "", ({ message }) => message);
        const wanted = expected[i] && `Cannot acquire "k": ${expected[i]}`;
        assertEquals(message, wanted);
        assertEquals(rights.isKnownToPermit(commands), message === "");
      }
    },
  );
}

testInFakeTime(
  "concurrent calls share a permission check, and check their own keys only if it fails",
  async () => {
    let isForbidden = true;
    const checked: string[] = [];
    const port: RedisAdapter = {
      setIfAbsent: () => Promise.resolve("OK"),
      eval(_lua, [key]) {
        checked.push(key);
        return isForbidden
          ? Promise.reject(new Error("NOPERM No permissions to access a key"))
          : Promise.resolve(["heeded"]);
      },
    };
    const rights = new Probe(port);
    const all = () =>
      Promise.allSettled(
        ["a", "b", "c"].map((key) =>
          rights.ensurePermissions(key, "without TIME")
        ),
      );
    await all();
    assertEquals(checked.splice(0).sort(), ["a", "b", "c"]);
    isForbidden = false;

    const ends = await all();
    assertEquals(ends.map(({ status }) => status), Array(3).fill("fulfilled"));
    assertEquals(checked, ["a"]);
  },
);
