/** Collects the library's warnings instead of printing them. */
import process from "node:process";

/** Adds each warning to `all`, until the result is disposed. */
export function recordWarnings(): Disposable & { all: readonly string[] } {
  const { emitWarning } = process;
  const all: string[] = [];
  process.emitWarning = (text) => void all.push(String(text));
  return { all, [Symbol.dispose]: () => process.emitWarning = emitWarning };
}
