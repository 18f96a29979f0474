/**
 * Records three situations for `docs/design/transcripts.md`. To update that page, run:
 *
 *     deno run -A tests/stress/exploration/redis/transcripts.ts
 */
import { readFileSync, writeFileSync } from "node:fs";
import process from "node:process";
import { fileURLToPath } from "node:url";

import { programOf, readSources } from "../../simulation/program.ts";
import type { Kind } from "../faults.ts";
import type { Scenario } from "../scenarios.ts";
import { runSchedule } from "../schedule.ts";
import { startRedisRig } from "./rig.ts";

export const PAGE = new URL(
  "../../../../docs/design/transcripts.md",
  import.meta.url,
);

/** A scenario, and the fault that strikes at the last possible point before a time. */
interface Situation extends Scenario {
  readonly fault?: { readonly kind: Kind; readonly beforeMs: number };
}

/** In the order of the page. */
const SITUATIONS: readonly Situation[] = [
  {
    targets: [],
    run: (a, b) => [
      a.at(0, () => a.withLock(a.work(1_500))),
      b.at(100, () => b.withLock(b.work(100))),
    ],
  },
  {
    targets: ["A"],
    fault: { kind: "disconnect", beforeMs: 250 },
    run: (a) => [
      a.at(0, () => a.withLock(a.work(10), { waitMs: 0 })),
      a.at(200, () => a.withLock(a.work(100), { waitMs: 0 })),
    ],
  },
  {
    targets: ["B"],
    fault: { kind: "kill", beforeMs: 200 },
    run: (a, b, c) => [
      a.at(0, () => a.withLock(a.work(500))),
      b.at(100, () => b.withLock(b.work(100))),
      c.at(200, () => c.withLock(c.work(100))),
    ],
  },
];

/** Returns the text of the page, with a new transcript in each of its blocks of text. */
export async function recordPage(): Promise<string> {
  const program = programOf(await readSources());
  await using rig = await startRedisRig();
  const transcripts: string[] = [];
  for (const { fault, ...scenario } of SITUATIONS) {
    const { points } = await runSchedule(program, rig, scenario, []);
    const faults = [fault ?? []].flat().map(({ kind, beforeMs }) => {
      const point = points.findLastIndex(({ at, kinds }) =>
        at < beforeMs && kinds.includes(kind)
      );
      return { point, kind, ms: 0 };
    });
    const lines: string[] = [];
    await runSchedule(program, rig, scenario, faults, (it) => lines.push(it));
    transcripts.push(lines.flatMap((it) => rig.tidy!(it) ?? []).join("\n"));
  }
  return readFileSync(PAGE, "utf8").replace(
    /(?<=^```text\n)[^]*?(?=^```$)/gm,
    () => `${shorten(transcripts.shift()!)}\n`,
  );
}

/** Matches a process, and the first owner in one of its commands. */
const SENT_OWNER = / ([A-C])\/\d (?!is notified).*?(\w{6}@(?:\w\w\*)?)/g;

/** Names each owner after its process, and replaces the long numbers that would distract a reader. */
function shorten(transcript: string): string {
  const names = new Map<string, string>();
  for (const [, process, owner] of transcript.matchAll(SENT_OWNER)) {
    if (names.has(owner)) continue;
    const letter = process.toLowerCase();
    const earlier = [...names.values()].filter((it) => it[0] === letter);
    names.set(owner, `${letter}${earlier.length + 1}`);
  }
  return transcript
    .replace(/\w{6}@(\w\w\*)?/g, (owner) => names.get(owner) ?? owner)
    // A client's first attempt also checks its permissions, in the same script.
    .replace(/#\w{4} (.*)\["tried",(\[.*?\]).*/g, "ACQUIRE_PLAIN $1$2")
    .replace(/\b\d{10} \d+\b/g, "<time>")
    .replace(/\b\d{16}\b/g, "<ticket>")
    .replace(/\b[0-9a-f]{16}\*/g, "<inbox>")
    // The formatter would remove spaces from the start of a line.
    .replace(/^ *(\S+)/gm, (_, time) => time.padEnd(6));
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  writeFileSync(PAGE, await recordPage());
}
