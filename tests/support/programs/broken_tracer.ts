/** Acquires locks under a tracer that throws, and reports the warnings. */
import * as otel from "@opentelemetry/api";

import { withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { instrumentLocks } from "@dreamer/utils/lock/otel";
import { recordWarnings } from "../recorded_warnings.ts";

using warnings = recordWarnings();
otel.trace.setGlobalTracerProvider({
  getTracer() {
    throw new Error("broken on purpose");
  },
});
instrumentLocks(otel);
for (const key of ["a", "b"]) await withLock(memory(), key, () => {});
console.log(JSON.stringify({ warnings: warnings.all }));
