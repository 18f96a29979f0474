/** Works out which scheduled run (a tick) of a cron job is due, from the job's pattern. */

/**
 * How late the scheduler may call a job for the call to still count for its scheduled time.
 * `KEEP_MS` in `once_per_tick.ts` makes the server remember a finished run for the same time.
 */
const MAX_LATENESS_SECONDS = 600;

/**
 * Returns the scheduled time, in milliseconds, of the run for which `@nestjs/schedule` is calling a
 * job at `now`.
 *
 * Each host calls the job when its own clock reaches that time, or a little later if it is busy.
 * All hosts therefore compute the same time, however much their clocks differ. A call may be up to
 * 10 minutes late if the host was suspended or its clock was set. Only the pattern's seconds and
 * minutes are read, because the other fields only matter if a call is later than the job's
 * interval.
 *
 * @param cronTime The pattern or date that was passed to `Cron()`.
 * @param now This host's current time, in milliseconds.
 * @param zone The pattern's time zone, if it isn't this host's.
 * @param previousTickAt The result for the previous call on this host. A new call is never a late
 * call for that run, so the search for a matching minute stops there. If the search finds nothing,
 * the scheduler has moved the new call, for daylight saving time or `setTime()`.
 */
export function latestTickAt(
  cronTime: unknown,
  now: number,
  zone: TimeZoneOptions = {},
  previousTickAt: number = -Infinity,
): number {
  if (typeof cronTime !== "string") return Number(cronTime);
  const [secondsField, minutesField] = parseCronFields(cronTime);
  const nowSeconds = Math.floor(now / 1_000);
  const offsetMinutes = findUtcOffsetMinutes(zone, now);
  const matchesSecondAndMinute = (time: number) =>
    matchesCronField(secondsField, time % 60) &&
    (offsetMinutes === undefined ||
      matchesCronField(
        minutesField,
        (Math.floor(time / 60) + offsetMinutes) % 60,
      ));
  const earliestTime =
    Math.max(nowSeconds - MAX_LATENESS_SECONDS, previousTickAt / 1_000) + 1;
  for (let time = nowSeconds; time >= earliestTime; time--) {
    if (matchesSecondAndMinute(time)) return time * 1_000;
  }
  // No recent time matches both the seconds and the minutes, so match only the seconds.
  for (let time = nowSeconds; time > nowSeconds - 60; time--) {
    if (matchesCronField(secondsField, time % 60)) return time * 1_000;
  }
  return nowSeconds * 1_000;
}

/** The options of `Cron()` that set the pattern's time zone. */
export interface TimeZoneOptions {
  readonly timeZone?: string | undefined;
  /** The offset from UTC, in minutes. */
  readonly utcOffset?: unknown;
}

/**
 * Splits a cron pattern into fields. The first two are always the seconds and the minutes, even if
 * the pattern omits the seconds or is a shortcut such as `@daily`.
 */
function parseCronFields(pattern: string): string[] {
  const fields = pattern.trim().toLowerCase().split(/\s+/);
  if (fields[0] === "@secondly") return ["*", "*"];
  if (fields[0] === "@minutely") return ["0", "*"];
  if (fields[0].startsWith("@")) return ["0", "0"];
  return fields.length === 6 ? fields : ["0", ...fields];
}

/**
 * Returns the offset of a time zone from UTC in minutes, or `undefined` if it is unknown. The
 * result may be off by whole hours, which doesn't affect the minutes of a cron pattern.
 */
function findUtcOffsetMinutes(
  { timeZone, utcOffset }: TimeZoneOptions,
  now: number,
): number | undefined {
  if (utcOffset !== undefined) {
    // `utcOffset` is normally in minutes, but older versions of the scheduler also accept hours or
    // a string. We use it only if it is a multiple of 15, because no time zone is 15 or more hours
    // from UTC, and 0 is the same in both units.
    const isMinutes = typeof utcOffset === "number" && utcOffset % 15 === 0;
    return isMinutes ? utcOffset : undefined;
  }
  try {
    const minute = new Date(now)
      .toLocaleString("en", { timeZone, minute: "numeric" });
    return Number(minute) - new Date(now).getUTCMinutes();
  } catch {
    // The scheduler accepts some zones that toLocaleString() doesn't, such as "UTC+3".
    return undefined;
  }
}

/** Whether one field of a cron pattern, such as `*` or `0,30-45/5`, includes `value`. */
function matchesCronField(field: string, value: number): boolean {
  return field.replaceAll("*", "0-59").split(",").some((range) => {
    const [bounds, step] = range.split("/");
    const [first, last = step === undefined ? first : 59] = bounds.split("-");
    return value >= Number(first) && value <= Number(last) &&
      (value - Number(first)) % Number(step ?? 1) === 0;
  });
}
