/**
 * Checks that every sub-path exists, that import and require() load the same copy, and that the
 * CommonJS files contain no import(), which Jest rejects.
 */
import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";

const require = createRequire(import.meta.url);
const manifest = require.resolve("@dreamer/utils/package.json");
const { exports } = require(manifest);
for (const path of Object.keys(exports)) {
  if (path.endsWith(".json")) continue;
  const name = `@dreamer/utils${path.slice(1)}`;
  const [imported, required] = [await import(name), require(name)];
  for (const [key, value] of Object.entries(imported)) {
    assert.equal(required[key], value, `${key} of ${name}`);
  }
  const file = join(dirname(manifest), exports[path].require);
  // Bun installs from git without a build, and runs the sources.
  const text = existsSync(file) ? readFileSync(file, "utf8") : "";
  assert(!/\bimport\(/.test(text), `import() in ${file}`);
}
