/** Every member of the exported `Backend` is frozen on release, so a new one takes a deliberate edit. */
import { assert, assertEquals } from "@std/assert";
import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";

import { test } from "../support/test.ts";
import { ROOT } from "./pages.ts";

const RELEASED = [
  "areTogether",
  "bursts",
  "clock",
  "confirm",
  "copy",
  "debouncer",
  "describeTimeout",
  "discard",
  "discardCopies",
  "discarded",
  "disconnected",
  "endTurn",
  "extend",
  "findQueue",
  "forceRelease",
  "forceReleaseOwner",
  "heardAt",
  "inquire",
  "inspect",
  "inspectAll",
  "isClosed",
  "isLocal",
  "label",
  "likelyMasterOf",
  "line",
  "masterOf",
  "name",
  "notices",
  "onEvent",
  "onReconnect",
  "prolong",
  "queue",
  "queued",
  "raiseFence",
  "release",
  "releaseAsMember",
  "rename",
  "resendCount",
  "results",
  "scan",
  "scanPages",
  "sendWaiting",
  "serverTimeoutMs",
  "servers",
  "shardOf",
  "shorten",
  "tryAcquire",
  "tryAcquireAll",
  "tryAcquireFenced",
  "tryAcquireShared",
  "watch",
  "writeFenced",
];

const FOLDER = join(ROOT, "src/core/backend");
const source = readdirSync(FOLDER)
  .map((file) => readFileSync(join(FOLDER, file), "utf8")).join("");

/** Lists the members of an interface, including those that it inherits. */
function membersOf(name: string): string[] {
  const found = new RegExp(
    `^export interface ${name}\\b([^{]*){(}|[^]*?^})`,
    "m",
  ).exec(source);
  assert(found, `The interface ${name} was not found`);
  const [, heritage, body] = found;
  const parents = heritage.match(/\b[A-Z]\w+\b(?!<)/g) ?? [];
  const own = body.match(/(?<=^ {2}(?:readonly )?)\w+(?=[?:(<])/gm) ?? [];
  return [...own, ...parents.flatMap(membersOf)];
}

test("Backend has exactly its released members", () => {
  assertEquals(
    membersOf("Backend").sort(),
    RELEASED,
    "Put a new hook into an interface that mod.ts doesn't export",
  );
});
