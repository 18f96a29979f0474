/** Runs examples/deno_cron.ts with a scheduler that fires once, at the time in the first argument. */
import process from "node:process";

import { FakeTimers } from "../../support/time/fake_timers.ts";

let job = () => Promise.reject(new Error("The example has scheduled nothing"));
const cron = (_name: string, _schedule: string, handler: typeof job) => {
  job = handler;
};
// Only the example may see a global named Deno under the other runtimes.
await import("ioredis");
await import("@dreamer/utils/lock");
Object.defineProperty(Object(globalThis).Deno ??= {}, "cron", { value: cron });
await import("../../../examples/deno_cron.ts");
FakeTimers.install({ now: new Date(process.argv[2]), toFake: ["Date"] });
await job();
process.exit();
