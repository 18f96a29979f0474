/** Draws the holders and waiters of each lock on a shared time axis. */

import { byId, createSvgElement, patchChildren } from "./dom.ts";
import {
  hasHealthyLeader,
  type ReceivedRow,
  type TrackedLock,
} from "./holds.ts";
import { longestWaitMs } from "./formatting.ts";

/** Maps a time to a position on the axis, from 0 on the left to 1000 on the right. */
export type TimeScale = (at: number) => number;

const AXIS_TICKS: readonly (readonly [seconds: number, label: string])[] = [
  [1, "1 s"],
  [10, "10 s"],
  [60, "1 min"],
  [600, "10 min"],
  [3_600, "1 h"],
  [86_400, "1 day"],
  [864_000, "10 days"],
];
const MAX_SECONDS = 864_000;
/** How many of a lock's holders, and of its waiters, get a bar. */
const MAX_HOLDERS = 8;
const MAX_WAITERS = 12;

/**
 * Converts a duration to its distance from "now" on the axis. The axis is logarithmic, so that
 * seconds, minutes and hours are all readable.
 */
function toLogDistance(ms: number): number {
  return Math.log10(1 + Math.abs(ms) / 1_000);
}

/** Returns the distance from "now" to the nearest tick of the axis that covers all `durations`. */
function axisLengthToFit(...durations: number[]): number {
  const longestSeconds = Math.max(...durations.filter(isFinite)) / 1_000;
  return toLogDistance(
    1_000 *
      (AXIS_TICKS.find(([step]) => step >= longestSeconds)?.[0] ?? MAX_SECONDS),
  );
}

/** Returns a scale that fits all `rows`. */
export function createTimeScale(
  rows: readonly ReceivedRow[],
  trackedLocks: ReadonlyMap<string, TrackedLock>,
  now: number,
): TimeScale {
  const holds = rows.flatMap(({ key }) => trackedLocks.get(key)?.holds ?? []);
  const pastDistance = axisLengthToFit(
    60_000,
    ...holds.map(({ since }) => now - since),
    ...rows.map((row) => longestWaitMs(row, now)),
  );
  const totalDistance = pastDistance +
    axisLengthToFit(10_000, ...holds.map(({ endsAt }) => endsAt - now));
  return (at) => {
    const fraction =
      (pastDistance + Math.sign(at - now) * toLogDistance(at - now)) /
      totalDistance;
    return Math.round(1_000 * Math.min(1, Math.max(0, fraction)));
  };
}

/** Labels the axis, leaving out labels that would overlap. */
export function renderAxis(timeToX: TimeScale, now: number): void {
  const axis = byId("axis");
  const minLabelGap = 52_000 / axis.clientWidth;
  const labels = AXIS_TICKS.flatMap(([seconds, label]) =>
    [-1, 1].map((side) =>
      [timeToX(now + side * seconds * 1_000), label] as const
    )
  ).reverse();
  const usedPositions: number[] = [];
  const shown = [[timeToX(now), "now"] as const, ...labels].filter(([at]) => {
    const isFree = at > 20 && at < 980 &&
      usedPositions.every((other) => Math.abs(at - other) > minLabelGap);
    if (isFree) usedPositions.push(at);
    return isFree;
  });
  patchChildren(
    axis,
    ...shown.map(([at, label]) =>
      createSvgElement("text", { x: `${at / 10}%`, y: 16 }, label)
    ),
  );
}

/** Draws one lock: its holders at the top, and its waiters below in queue order. */
export function createTimeline(
  row: ReceivedRow,
  trackedLock: TrackedLock,
  timeToX: TimeScale,
  now: number,
): SVGElement {
  const { holds } = trackedLock;
  const bars: SVGElement[] = [];
  let y = 3;
  const addBar = (
    type: string,
    from: number,
    to: number,
    height = 8,
    top = y,
  ) => {
    const width = Math.max(1.5, to - from);
    bars.push(
      createSvgElement("rect", { class: type, x: from, y: top, width, height }),
    );
  };
  const addVerticalLine = (type: string, at: number) =>
    addBar(type, at, at, 999, -99);
  for (const [seconds] of AXIS_TICKS) {
    addVerticalLine("tick", timeToX(now - seconds * 1_000));
  }
  for (const hold of holds.slice(0, MAX_HOLDERS)) {
    const [from, end] = [timeToX(hold.since), timeToX(hold.endsAt)];
    // A bar fades in on the left if the hold may have started earlier, and fades out on the right
    // if its lease is being renewed.
    if (!hold.isExact) addBar("in", Math.max(0, from - 60), from);
    addBar("hold", from, timeToX(now));
    addBar("lease", timeToX(now), end);
    if (hold.isRenewed && !hold.isOverdue) addBar("out", end, end + 40);
    y += 10;
  }
  if (holds.length === 0) y += 10;
  const waitType = hasHealthyLeader(row, trackedLock) ? "standby" : "wait";
  for (const { waitedMs } of row.line?.slice(0, MAX_WAITERS) ?? []) {
    addBar(waitType, timeToX(row.at - waitedMs), timeToX(now), 2);
    y += 4;
  }
  addVerticalLine("now", timeToX(now));
  return createSvgElement("svg", {
    class: "lane",
    viewBox: `0 0 1000 ${y}`,
    height: y,
    preserveAspectRatio: "none",
    "aria-hidden": "true",
  }, ...bars);
}
