/** Measures how many free locks a busy process acquires and releases per second. */
import { compare } from "./compare.ts";
import type { Report, Settings } from "./harness.ts";
import type { Subject } from "./subjects.ts";

const KEYS = Array.from({ length: 256 }, (_, i) => `bench:many:${i}`);

export async function manyKeys(settings: Settings): Promise<Report> {
  const rounds = settings.quick ? 5 : 21;
  const times = 16;
  const rows = await compare(settings, {
    rounds,
    warmUp: (subject) => locksPerSecond(subject, 3 * times),
    measure: (subject) => locksPerSecond(subject, times),
    unit: "locks/s",
  });
  const title = "256 keys concurrently: locks per second, higher is better; " +
    `median (quartiles) of ${rounds} rounds of ${times} locks on each key`;
  return { name: "many_keys", title, rows };
}

async function locksPerSecond(
  subject: Subject,
  times: number,
): Promise<number> {
  const startedAt = performance.now();
  await Promise.all(KEYS.map(async (key) => {
    for (let i = 0; i < times; i++) await subject.hold(key);
  }));
  return KEYS.length * times / (performance.now() - startedAt) * 1000;
}
