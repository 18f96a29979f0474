/**
 * What does a lock cost that nobody else wants? One key, acquired and released
 * one time after the other: the median of a pair, times that of the bare
 * commands.
 */
import { compare } from "./compare.ts";
import { quantile, type Report, type Settings } from "./harness.ts";
import type { Subject } from "./subjects.ts";

const KEY = "bench:uncontended";

export async function uncontended(settings: Settings): Promise<Report> {
  // Short turns, many rounds: on a shared machine a round trip takes 40 µs now
  // and 110 a second later, and a round is to fit into one of the two.
  const rounds = settings.quick ? 5 : 121;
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

/** How long each of so many pairs takes, in microseconds. */
async function latencies(subject: Subject, cycles: number): Promise<number[]> {
  const durations: number[] = [];
  for (let i = 0; i < cycles; i++) {
    const startedAt = performance.now();
    await subject.hold(KEY);
    durations.push((performance.now() - startedAt) * 1000);
  }
  return durations;
}
