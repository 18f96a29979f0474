/** Works out from a cron job's pattern which of its runs is due. */

/** How many seconds a call may be late: for so long a run is remembered after its end. */
const LATEST_S = 600;

/**
 * The time for which `@nestjs/schedule` calls a job at `now`, in milliseconds.
 *
 * Each host calls the job when its own clock reaches that time, or a little later if it is
 * busy. So all hosts find the same time, however much their clocks differ. A call may be
 * up to 10 minutes late, if the host was suspended or its clock was set. The fields beyond the
 * minutes are not read: they matter only for a call that is later than the job's interval.
 *
 * @param cronTime What `Cron()` was given: a pattern, or a single date.
 * @param now The time of this host, in milliseconds.
 * @param zone Where the pattern is meant, if not in the time zone of this host.
 * @param before What this returned for the last call on this host. The next call is not a
 * late one for the same time: the scheduler has moved it, for summer time or by `setTime()`.
 */
export function lastTick(
  cronTime: unknown,
  now: number,
  zone: Zone = {},
  before: number = -Infinity,
): number {
  if (typeof cronTime !== "string") return Number(cronTime);
  const [seconds, minutes] = fieldsOf(cronTime);
  const second = Math.floor(now / 1_000);
  const shift = shiftOf(zone, now);
  const isDue = (time: number) =>
    isIn(seconds, time % 60) &&
    (shift === undefined ||
      isIn(minutes, (Math.floor(time / 60) + shift) % 60));
  const first = Math.max(second - LATEST_S, before / 1_000) + 1;
  for (let time = second; time >= first; time--) {
    if (isDue(time)) return time * 1_000;
  }
  // The call is not one of the pattern.
  for (let time = second; time > second - 60; time--) {
    if (isIn(seconds, time % 60)) return time * 1_000;
  }
  return second * 1_000;
}

/** The options of `Cron()` that say where its pattern is meant. */
export interface Zone {
  readonly timeZone?: string | undefined;
  /** In minutes. */
  readonly utcOffset?: unknown;
}

/** The fields of a pattern. The first is that of the seconds, also if it was left out. */
function fieldsOf(pattern: string): string[] {
  const fields = pattern.trim().toLowerCase().split(/\s+/);
  if (fields[0] === "@secondly") return ["*", "*"];
  if (fields[0] === "@minutely") return ["0", "*"];
  if (fields[0].startsWith("@")) return ["0", "0"];
  return fields.length === 6 ? fields : ["0", ...fields];
}

/** By how many minutes `zone` differs from UTC, but for whole hours, if that is known. */
function shiftOf(
  { timeZone, utcOffset }: Zone,
  now: number,
): number | undefined {
  if (utcOffset !== undefined) {
    // Older schedulers also take hours, and text.
    const isMinutes = typeof utcOffset === "number" && utcOffset % 15 === 0;
    return isMinutes ? utcOffset : undefined;
  }
  try {
    const minute = new Date(now)
      .toLocaleString("en", { timeZone, minute: "numeric" });
    return Number(minute) - new Date(now).getUTCMinutes();
  } catch {
    // A zone that only the scheduler knows, such as "UTC+3".
    return undefined;
  }
}

/** Whether the field of a pattern, such as `*` or `0,30-45/5`, contains `value`. */
function isIn(field: string, value: number): boolean {
  return field.replaceAll("*", "0-59").split(",").some((range) => {
    const [bounds, step] = range.split("/");
    const [first, last = step === undefined ? first : 59] = bounds.split("-");
    return value >= Number(first) && value <= Number(last) &&
      (value - Number(first)) % Number(step ?? 1) === 0;
  });
}
