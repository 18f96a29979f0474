/** Runs examples/cron_job.ts with the wall clock set to the time in the first argument. */
import process from "node:process";

import { FakeTimers } from "../../support/time/fake_timers.ts";

FakeTimers.install({ now: new Date(process.argv[2]), toFake: ["Date"] });
await import("../../../examples/cron_job.ts");
