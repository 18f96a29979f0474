/** Runs the JavaScript examples of the manual, so that a test exercises the code that readers see. */
import { assert, assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

const AsyncFunction = (async () => {}).constructor as FunctionConstructor;

/** Starts the lines that only demonstrate an example. A test makes its own calls instead. */
const USAGE = "\n// Usage:\n";

/**
 * Runs the example of `page` that defines `name`, up to its usage, and returns what it defined.
 *
 * @param scope Stands in for the example's imports.
 */
export async function definedIn<T>(
  page: string,
  name: string,
  scope: Record<string, unknown>,
): Promise<T> {
  const file = new URL(`../../docs/${page}`, import.meta.url);
  const definition = new RegExp(`^(const|async function) ${name}\\b`, "m");
  const blocks = [
    ...readFileSync(file, "utf8").matchAll(/^```js\n(.*?)^```$/gms),
  ]
    .map(([, code]) => code)
    .filter((code) => definition.test(code));
  assertEquals(blocks.length, 1, `the examples of ${page} that define ${name}`);
  assert(blocks[0].includes(USAGE), `the example of ${name} has no usage`);
  const code = blocks[0].split(USAGE)[0].replace(/^import [^;]*;$/gm, "");
  const run = new AsyncFunction(
    ...Object.keys(scope),
    `${code}\nreturn ${name};`,
  );
  return await run(...Object.values(scope));
}
