/** Renders the list of locks: a summary of each lock, and the details of the open one. */

import { type Child, make } from "./dom.ts";
import {
  hasHealthyLeader,
  type Hold,
  isOnlyGuarded,
  type Known,
  type SeenRow,
  UNLABELLED,
} from "./holds.ts";
import { drawLane, type Scale } from "./lane.ts";
import {
  clock,
  counted,
  guardAdvice,
  held,
  lease,
  LONG_MS,
  time,
  waitedMs,
  waiterNoun,
} from "./words.ts";

/** How to show a lock. */
export interface RowOptions {
  readonly x: Scale;
  readonly now: number;
  /** Whether to show its details. */
  readonly isOpen: boolean;
  readonly canRelease: boolean;
}

/** Renders one lock in the list. */
export function rowOf(
  row: SeenRow,
  known: Known,
  options: RowOptions,
): HTMLElement {
  return make(
    "li",
    { id: `lock ${row.key}` },
    summaryOf(row, known, options),
    options.isOpen && detailsOf(row, known, options),
  );
}

function summaryOf(
  row: SeenRow,
  known: Known,
  { x, now, isOpen }: RowOptions,
): HTMLElement {
  const { key, permits, waiting = 0, waitsFor } = row;
  const { holds } = known;
  const waited = waitedMs(row, now);
  const isLong = waited >= LONG_MS && !hasHealthyLeader(row, known);
  const [hold, ...others] = holds;
  const more = others.length > 0 ? ` and ${others.length} more` : "";
  const who: Child[] = hold === undefined ? ["no holder"] : [
    row.isLeader ? "leader " : "",
    make("b", {}, hold.name + more),
    permits === undefined
      ? ` for ${held(hold, now)}, ${lease(hold, now)}`
      : `, ${holds.length} of ${permits} permits`,
  ];
  if (waitsFor !== undefined) {
    const href = `#${new URLSearchParams({ lock: waitsFor })}`;
    who.push(", may be waiting for ", make("a", { href }, waitsFor));
  }
  return make(
    "div",
    { class: "row" },
    make(
      "button",
      { class: "key", "aria-expanded": String(isOpen) },
      key,
    ),
    make("p", { class: "who dim" }, ...who),
    drawLane(row, known, x, now),
    make(
      "p",
      { class: "due dim" },
      waiting > 0 && make(
        "b",
        { class: isLong && "long" },
        make("span", { class: "unseen" }, "longest wait: "),
        time(waited),
      ),
      waiting > 0 && counted(waiting, waiterNoun(row)),
    ),
  );
}

function detailsOf(
  row: SeenRow,
  { holds, past }: Known,
  { canRelease, now }: RowOptions,
): HTMLElement {
  const { key, kind, waiting = 0, line = [], at } = row;
  const freeButton = ({ id, name }: Hold) =>
    canRelease && make(
      "button",
      {
        class: "free",
        "data-id": id,
        "aria-label": `Release the lock held by ${name} …`,
      },
      "Release …",
    );
  return make(
    "div",
    { class: "all" },
    section(
      "Held by",
      holds.map((hold) => [
        named(
          hold.name,
          `${hold.isExact ? "since" : "since before"} ${clock(hold.since)}, ${
            lease(hold, now)
          }`,
          hold.guard && guardNote(hold),
        ),
        !isOnlyGuarded(hold, now) && freeButton(hold),
      ]),
      !canRelease && holds.some((hold) => !isOnlyGuarded(hold, now)) &&
        make(
          "p",
          { class: "dim" },
          "To release this lock from a terminal, run ",
          make("code", {}, `lock-cli free ${quote(key)}`),
        ),
    ),
    section(
      counted(waiting, waiterNoun(row)),
      line.map(({ label = UNLABELLED, ...it }, i) => [
        named(
          `${i + 1}. ${label}${
            it.kind === "exclusive" && kind !== "exclusive"
              ? " (exclusive)"
              : ""
          }`,
        ),
        make("span", {}, time(now - at + it.waitedMs)),
      ]),
    ),
    section(
      "Earlier holders since you opened this page",
      past.map((hold) => [
        named(
          hold.name,
          `until ${clock(hold.until)}, for ${held(hold, hold.until)}`,
        ),
      ]),
    ),
  );
}

/** Renders a name, with optional details below it. */
function named(name: string, more?: string, note?: Child): HTMLElement {
  return make("div", {}, name, more !== undefined && make("p", {}, more), note);
}

function guardNote(hold: Hold): HTMLElement {
  const [text, sql] = guardAdvice(hold);
  return make("p", {}, text, make("code", {}, sql));
}

function section(title: string, items: Child[][], more?: Child): HTMLElement {
  return make(
    "section",
    {},
    make("h2", {}, title),
    make(
      "ol",
      {},
      ...(items.length > 0 ? items : [["none"]]).map((item) =>
        make("li", {}, ...item)
      ),
    ),
    more,
  );
}

/** Quotes a key for use in a shell command. */
function quote(key: string): string {
  return /^[\w:.@/-]+$/.test(key) ? key : `'${key.replaceAll("'", "'\\''")}'`;
}
