/** Measures the time to acquire and release a lock that is always free. */
import { compare } from "./compare.ts";
import { quantile, type Report, type Settings } from "./harness.ts";
import type { Subject } from "./subjects.ts";

const KEY = "bench:uncontended";

export async function uncontended(settings: Settings): Promise<Report> {
  // On a shared machine, a round trip can take 40 µs now and 110 µs a second later. The rounds are
  // short, so that all subjects of a round see the same conditions.
  const rounds = settings.quick ? 5 : 61;
  const cycles = 100;
  const rows = await compare(settings, {
    rounds,
    warmUp: (subject) => latencies(subject, 20 * cycles),
    measure: async (subject) => quantile(await latencies(subject, cycles), 0.5),
    unit: "µs",
  });
  const title = "One free lock: time to acquire and release, lower is " +
    `better; median (quartiles) of ${rounds} rounds of ${cycles} locks`;
  return { name: "uncontended", title, rows };
}

/** Returns the time of each acquire and release, in microseconds. */
async function latencies(subject: Subject, cycles: number): Promise<number[]> {
  const durations: number[] = [];
  for (let i = 0; i < cycles; i++) {
    const startedAt = performance.now();
    await subject.hold(KEY);
    durations.push((performance.now() - startedAt) * 1000);
  }
  return durations;
}
