/** Lets a test find out whether the library still refers to an object. */
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";

/** Collects garbage, and returns how many of `references` still have their objects. */
export async function countAlive(
  references: readonly WeakRef<object>[],
): Promise<number> {
  // A WeakRef keeps its object until the current turn of the event loop has finished, and V8's
  // background compiler keeps some until it has finished a function. A leak survives every round.
  for (let round = 0; round < 3; round++) {
    await new Promise((resolve) => setTimeout(resolve, 10));
    collectGarbage();
  }
  return references.filter((reference) => reference.deref()).length;
}

function collectGarbage(): void {
  const { Bun } = globalThis as { Bun?: { gc(isSync: boolean): void } };
  if (Bun !== undefined) return Bun.gc(true);
  setFlagsFromString("--expose-gc");
  runInNewContext("gc")();
}
