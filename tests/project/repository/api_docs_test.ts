/** The manuals mention every export, option and event. */
import { assert, assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import { lockChannels } from "@dreamer/utils/lock/diagnostics";
import { test } from "../../support/test.ts";

const read = (path: string) =>
  readFileSync(new URL(`../../../${path}`, import.meta.url), "utf8");

test("docs/api.md names every function, class, option and event of the main entry point", () => {
  const exported = [
    ...read("tests/public_surface.txt")
      .matchAll(/^\.\/lock (?:function|class\S*) (\w+)$/gm),
  ].map(([, name]) => name);
  const options = ["src/core/common/options.ts", "src/api/once/options.ts"]
    .flatMap((path) => {
      const found = [...read(path).matchAll(/^ {2,4}(\w+)\??: .*;$/gm)];
      assert(found.length > 0, `${path} no longer declares any option`);
      return found.map(([, name]) => name);
    });
  const names = [...exported, ...options, ...Object.keys(lockChannels)];
  const page = read("docs/api.md");
  const missing = names.filter((name) => !page.includes(name));
  assertEquals([...new Set(missing)], []);
});

test("docs/nestjs.md names every function that the NestJS package exports", () => {
  const exported = read("tests/public_surface.txt")
    .matchAll(/^@dreamer\/lock-nest function\S* (\w+)$/gm);
  const page = read("docs/nestjs.md");
  const missing = [...exported].map(([, name]) => name)
    .filter((name) => !new RegExp(`\\b${name}\\b`).test(page));
  assertEquals(missing, []);
});
