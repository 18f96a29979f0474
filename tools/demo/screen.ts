/** Prints the demo's timeline, which has a column for the time and a lane for each worker. */
import process from "node:process";

import type { Report } from "./jobs.ts";

/** An event that gets a row: a worker's report, its position in the queue, or its death. */
export type RowEvent =
  | Exclude<Report, { type: "waiting" }>
  | { type: "queued"; at: number; position: number }
  | { type: "killed"; at: number; label: string };

const isColoured = process.stdout.isTTY === true &&
  (process.env.NO_COLOR ?? "") === "" && process.env.TERM !== "dumb";

/** Wraps `text` in the given SGR codes, if the output supports colours. */
export function paint(codes: string, text: string): string {
  return isColoured && text ? `\x1b[${codes}m${text}\x1b[0m` : text;
}

export const dim = (text: string): string => paint("2", text);
export const bold = (text: string): string => paint("1", text);
export const red = (text: string): string => paint("1;31", text);

/** Formats a duration like `1,893 ms`. */
export function inMs(ms: number): string {
  return `${Math.round(ms).toLocaleString("en-US")} ms`;
}

/** Formats a duration like `1.89 s`. */
export function inSeconds(ms: number): string {
  return `${(ms / 1000).toFixed(2)} s`;
}

/** Removes the space before the unit, so that a duration fits in a lane. */
const compact = (duration: string) => duration.replace(" ", "");

const COLOURS = ["36", "33", "32", "35"];
/** The time and four lanes fit in 80 columns, because the last lane has no padding. */
const TIME_WIDTH = 9;
const LANE_WIDTH = 18;

/**
 * Each worker reports through its own pipe, so events can arrive out of order. They are held back
 * for this long and sorted.
 */
const DELAY_MS = 60;
/** The order of events within the same millisecond. */
const RANK = ["released", "lost", "killed", "acquired", "queued", "refused"];
/** What a lane shows between two events of its worker. */
const HOLDING = "┃";
const WAITING = "·";
const KILLED = "┊";

/** Explains the symbols in the lanes. */
export const LEGEND =
  `${HOLDING} holds the lock   ${WAITING} waits in the queue   ${KILLED} was killed`;

/** Prints events in the order in which they happened. */
export class Screen {
  readonly #names: readonly string[];
  /** The current symbol of each lane. */
  readonly #bars: string[];
  #startedAt = 0;
  /** When the last holder released the lock, lost it or was killed. */
  #holdEndedAt = 0;
  #pending: { name: string; event: RowEvent }[] = [];
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(names: readonly string[]) {
    this.#names = names;
    this.#bars = names.map(() => "");
  }

  /** Returns `name` in its worker's colour, padded to `width`. */
  name(name: string, width = 0): string {
    const colour = COLOURS[this.#names.indexOf(name) % COLOURS.length];
    return paint(`1;${colour}`, name.padEnd(width));
  }

  print(line = ""): void {
    process.stdout.write(`${line}\n`);
  }

  /** Prints the heading of a part of the demo. Its times count from `startedAt`. */
  startPart(heading: readonly string[], startedAt: number): void {
    this.#flush();
    this.#startedAt = startedAt;
    this.print(`\n${heading.join("\n   ")}\n`);
    const names = this.#names.map((name) => this.name(name, LANE_WIDTH));
    const time = "time".padStart(TIME_WIDTH - 2) + "  ";
    this.print(dim(time) + names.join("").trimEnd());
  }

  /** Adds an event of the worker `name`, which is printed after a short delay. */
  add(name: string, event: RowEvent): void {
    this.#pending.push({ name, event });
    this.#timer ??= setTimeout(() => this.#printOlderThan(DELAY_MS), DELAY_MS);
  }

  /** Prints the pending events, and ignores any later ones. */
  end(): void {
    this.#flush();
    this.add = () => {};
  }

  #flush(): void {
    clearTimeout(this.#timer);
    this.#printOlderThan(-Infinity);
  }

  #printOlderThan(ageMs: number): void {
    this.#timer = undefined;
    const until = Date.now() - ageMs;
    const due = this.#pending.filter(({ event }) => event.at <= until);
    this.#pending = this.#pending.filter(({ event }) => event.at > until);
    due.sort(({ event: a }, { event: b }) =>
      a.at - b.at || RANK.indexOf(a.type) - RANK.indexOf(b.type)
    );
    for (const { name, event } of due) this.#printRow(name, event);
    if (this.#pending.length > 0) {
      this.#timer = setTimeout(() => this.#printOlderThan(DELAY_MS), DELAY_MS);
    }
  }

  #printRow(name: string, event: RowEvent): void {
    const ownLane = this.#names.indexOf(name);
    const text = this.#apply(ownLane, event);
    const cells = this.#bars.map((bar, lane) => {
      const cell = (lane === ownLane ? text : bar).padEnd(LANE_WIDTH);
      if (event.type === "killed" && lane === ownLane) return red(cell);
      if (event.type === "refused" && lane === ownLane) return dim(cell);
      return paint(COLOURS[lane], cell);
    });
    const time = ((event.at - this.#startedAt) / 1000).toFixed(3);
    this.print(
      dim(time.padStart(TIME_WIDTH - 2) + "  ") + cells.join("").trimEnd(),
    );
  }

  /** Updates the symbols of the lanes, and returns the text of the event's own cell. */
  #apply(lane: number, event: RowEvent): string {
    const bars = this.#bars;
    const previous = bars[lane];
    if (previous === HOLDING) this.#holdEndedAt = event.at;
    switch (event.type) {
      case "acquired": {
        // By now, the server has dropped the workers that were killed.
        for (const i of bars.keys()) if (bars[i] === KILLED) bars[i] = "";
        bars[lane] = HOLDING;
        if (previous !== WAITING) return "┏ acquired";
        const gapMs = event.at - this.#holdEndedAt;
        const gap = gapMs < 1000 ? inMs(gapMs) : inSeconds(gapMs);
        return `┏ acquired +${compact(gap)}`;
      }
      case "released":
        bars[lane] = "";
        return "┗ released";
      case "lost":
        bars[lane] = "";
        return "┗ lost the lock";
      case "killed":
        bars[lane] = previous && KILLED;
        return `╳ ${event.label}`;
      case "queued":
        bars[lane] = WAITING;
        return `○ queued as #${event.position}`;
      case "refused":
        bars[lane] = "";
        return event.retryAfterMs === undefined
          ? "○ refused"
          : `○ refused (${compact(inSeconds(event.retryAfterMs))})`;
    }
  }
}
