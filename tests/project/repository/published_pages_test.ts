/** The pages that a release publishes have the registries' commands, and links that work there. */
import {
  assertEquals,
  assertFalse,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";
import { readFileSync } from "node:fs";
import { join } from "node:path";

import { PAGES, READMES, toPublished } from "../../../tools/release/pages.mjs";
import {
  versions,
  WITH_COMMANDS,
  withMajorVersion,
} from "../../../tools/release/version.mjs";
import { test } from "../../support/test.ts";
import { ROOT } from "./pages.ts";

const RELEASE = { repositoryUrl: "https://example.com/a/b", tag: "v2.0.0" };

const publish = (page: string): string =>
  toPublished(page, readFileSync(join(ROOT, page), "utf8"), RELEASE);

test("every page can be published", () => {
  for (const page of PAGES) publish(page);
});

test("each published README installs its package from a registry, and not from a clone", () => {
  assertStringIncludes(publish("README.md"), "deno add jsr:@dreamer/utils");
  assertStringIncludes(
    publish("cli/README.md"),
    "npm install -g @dreamer/lock-cli",
  );
  assertStringIncludes(
    publish("nest/README.md"),
    "npm install @dreamer/utils @dreamer/lock-nest",
  );
  for (const page of READMES) {
    assertFalse(publish(page).includes("../utils"), page);
  }
});

test("every command for JSR names the current major version, which the version tool updates", () => {
  const [{ version }] = versions();
  for (const file of WITH_COMMANDS) {
    const text = readFileSync(join(ROOT, file), "utf8");
    assertEquals(text, withMajorVersion(text, version), file);
  }
  const commands = (
    range: string,
  ) => `deno add jsr:@dreamer/utils${range} npm:ioredis
    deno install -g -A jsr:@dreamer/lock-cli${range}
    bunx jsr add @dreamer/utils${range}
    bun add @dreamer/utils`;
  assertEquals(withMajorVersion(commands(""), "2.1.0"), commands("@2"));
  assertEquals(withMajorVersion(commands("@2"), "3.0.0"), commands("@3"));
  assertEquals(
    withMajorVersion(commands("@2"), "3.0.0-rc.1"),
    commands("@3.0.0-rc.1"),
  );
});

test("the links and images of a published README lead to the tag of its version", () => {
  const links = {
    "[the\nmanual](../docs/cli.md#run)":
      "[the\nmanual](https://example.com/a/b/blob/v2.0.0/docs/cli.md#run)",
    "[`run([a])`](mod.ts)":
      "[`run([a])`](https://example.com/a/b/blob/v2.0.0/cli/mod.ts)",
    "![A chart](../docs/cli.svg)":
      "![A chart](https://example.com/a/b/raw/v2.0.0/docs/cli.svg)",
    "[below](#run)": "[below](#run)",
    "[JSR](https://jsr.io)": "[JSR](https://jsr.io)",
  };
  for (const [link, published] of Object.entries(links)) {
    assertEquals(toPublished("cli/README.md", link, RELEASE), published);
  }
});

test("a page that would still call a package unpublished stops the release", () => {
  const passages = [
    "It isn't\npublished yet.",
    "It has not yet been published.",
    "Unpublished so far.",
    "<!-- before-release -->\n\nThis passage has no end.\n",
  ];
  for (const text of passages) {
    assertThrows(
      () => toPublished("docs/cli.md", text, RELEASE),
      Error,
      "docs/cli.md contains",
    );
  }
});
