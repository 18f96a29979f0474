/** Lets a test find out whether the library still refers to an object. */
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";

/** Collects garbage, and returns how many of `references` still have their objects. */
export async function countAlive(
  references: readonly WeakRef<object>[],
): Promise<number> {
  // A WeakRef keeps its object alive until the current turn of the event loop has finished.
  await new Promise((resolve) => setTimeout(resolve));
  const { Bun } = globalThis as { Bun?: { gc(isSync: boolean): void } };
  if (Bun !== undefined) Bun.gc(true);
  else {
    setFlagsFromString("--expose-gc");
    runInNewContext("gc")();
  }
  return references.filter((reference) => reference.deref()).length;
}
