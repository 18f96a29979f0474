/** Runs `examples/withdrawal.ts` beside another shutdown handler, such as that of a tracer. */
import process from "node:process";
import { setTimeout } from "node:timers/promises";

process.on("SIGTERM", async () => {
  await setTimeout(1_500);
  console.error("Flushed");
});

await import("../../../examples/withdrawal.ts");
