/** A word that belongs to an option or to the command doesn't become a key. */
import {
  assertEquals,
  assertNotMatch,
  assertStringIncludes,
} from "@std/assert";

import { testFew } from "./support/cli.ts";
import { onServer } from "./support/on_server.ts";

const { call, invoke } = onServer();

/** Checks that each line is refused with its advice. */
async function assertRefused(lines: Record<string, string>) {
  for (const [line, advice] of Object.entries(lines)) {
    const { code, stdout, stderr } = await invoke(...line.split(" "));
    assertEquals([code, stdout], [64, ""], line);
    assertStringIncludes(stderr, advice, line);
    assertNotMatch(stderr, /s3cret/, line);
  }
}

async function assertRuns(line: string) {
  const { code, stderr } = await invoke(...line.split(" "));
  assertEquals([code, stderr], [0, ""], line);
}

testFew([
  [
    "a command that has its own -- doesn't run without its first words",
    () =>
      assertRefused({
        "run -n lock:a kubectl exec db-0 -- true s3cret":
          ": lock-cli run -n lock:a -- kubectl exec db-0 -- …\n",
        "run lock:a npm run db:migrate -- true": "lock:a -- npm run db:migrate",
        "run --key a --key b dotenv -- true": "--key b -- dotenv -- …\n",
        "once --keep 1h k dotenv -- true": "k -- dotenv -- …\n",
      }),
  ],

  ["a script after -c doesn't run without its arguments", () =>
    assertRefused({
      "run k -c true staging now": ": lock-cli run k -c 'true staging now'\n",
      "run lock:a -c true db:5432": "-c 'true db:5432'\n",
      "run lock:a -c true lock-a:v2": "-c 'true lock-a:v2'\n",
      "run lock:a -c true redis://app:s3cret@db": "-c 'true redis://***@db'\n",
      "run db:main -c true db:seed": "-c 'true db:seed'\n",
      "run --key k -c true staging": "-c 'true staging'\n",
    })],

  ["a value in several words is refused", () =>
    assertRefused({
      "run --wait 1 hour k -- true": ": lock-cli run --wait '1 hour' k -- …\n",
      "run -w1.5 h k -c true": ": lock-cli run '-w1.5 h' k -c true\n",
      "run --wait 1h 30m lock:a lock:b -- true": "--wait '1h 30m' lock:a",
      "run --key a --key b --wait 1 hour -- true": "--wait '1 hour'",
      "run --label nightly job lock:a -- true": "quote the value",
      "once --keep 1 day k -- true": "--keep '1 day' k",
      "acquire k --ttl 10 min": "--ttl '10 min'\n",
    })],

  [
    "an option with a typographic dash doesn't become a key",
    () =>
      assertRefused({
        "run –n lock:a -- true": 'typographic dash in "–n"',
        "run —wait 5 k -c true": 'typographic dash in "—wait"',
        "run k — true": 'typographic dash in "—"',
        "ls –a": 'typographic dash in "–a"',
        "free –y k": 'typographic dash in "–y"',
      }),
  ],

  [
    "an option with a typographic dash doesn't stand in for a missing operand",
    () =>
      assertRefused({
        "run –n -- true":
          'dash in "–n" with - or --. If it is a key, put --key',
        "run -c true −nq": 'typographic dash in "−nq"',
        "run －w5 -- true": 'typographic dash in "－w5"',
        "run —wait=5 -- true": 'typographic dash in "—wait=5"',
        "run –-no-wait -- true": 'typographic dash in "–-no-wait"',
        "run — -- true": 'typographic dash in "—"',
        "once --keep 1h –n -- true": 'typographic dash in "–n"',
        "acquire ‑n --ttl 1m": 'typographic dash in "‑n"',
        "extend k —json --ttl 1m": 'typographic dash in "—json"',
        "release k —json": 'typographic dash in "—json"',
        "show —server=redis://app:s3cret@db":
          'dash in "—server=redis://***@db"',
        "free –y": 'dash in "–y" with - or --. If it is a key, put -- before',
        "forget —help": 'typographic dash in "—help"',
      }),
  ],

  ["--key and -- can name a key that looks like a pasted option", async () => {
    await assertRuns("run --key –n -- true");
    await assertRuns("run --key=—wait --key –n -- true");
    await assertRuns("acquire --ttl 1m -- –q");
    assertEquals((await invoke("show", "--", "–q")).code, 0);
  }],

  ["several keys need a common prefix, or --key before each", async () => {
    await assertRefused({
      "run a b -- true": "put --key before each",
      "run db:a cache:a -- true": "put --key before each",
      "run a --key b -- true": "put --key before each",
      "run --key a --key= -- true": "the key must not be empty",
    });
    await assertRuns("run account:7 account:3 -- true");
    await assertRuns("run lock:a lock:b -c true");
    await assertRuns("run -c true lock:a lock:b");
    await assertRuns("run --key a -c true --key b");
    const { stdout } = await call(
      ...["run", "--key", "day", "--key", "5m", "--"],
      ...["printenv", "LOCK_FENCING_TOKENS"],
    );
    assertEquals(Object.keys(JSON.parse(stdout)), ["5m", "day"]);
  }],

  ["a single key can be any word that isn't an option", async () => {
    await assertRuns("run --wait 5 m -- true");
    await assertRuns("run –notes -- true");
    await assertRuns("ls -q -- –notes");
    await assertRuns("run --label –n k -- true –n");
  }],
]);
