/** A clock that all processes of the benchmark share. */
import process from "node:process";

const IS_NODE = !("Deno" in globalThis || "Bun" in globalThis);

/**
 * Returns the time in milliseconds. Node's `hrtime` is the machine's monotonic clock. In Deno
 * and Bun it starts with the process, so they rely on the wall clock at startup, which is less
 * exact.
 */
export function now(): number {
  if (!IS_NODE) return performance.timeOrigin + performance.now();
  const [seconds, nanoseconds] = process.hrtime();
  return seconds * 1e3 + nanoseconds / 1e6;
}
