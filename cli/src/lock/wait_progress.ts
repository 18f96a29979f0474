/** Shows the holder and the position in the queue while lock-cli waits for a lock. */
import {
  inspectLock,
  type LockEvent,
  type LockInfo,
} from "@dreamer/utils/lock";

import {
  canRedraw,
  formatHolder,
  formatHolderName,
  type Reporter,
} from "../terminal/report.ts";
import type { Servers } from "../servers/connected.ts";
import process from "../system/process.ts";
import { formatDuration } from "../terminal/durations.ts";
import { escapeForTerminal } from "../terminal/escaping.ts";
import { displayWidthOf, truncate } from "../terminal/tables.ts";

/** How often to poll for the current holder. */
const POLL_MS = 1_000;
/** The status line appears only after a wait of this length. */
const SHOW_AFTER_MS = 150;
/**
 * If we have no position in the queue after this time, we assume that there is no queue, as on a
 * quorum.
 */
const POSITION_TIMEOUT_MS = 5_000;
/** How long a wait must last before we report it without a terminal, for example in a CI log. */
const LOG_AFTER_MS = 10_000;
const MIN_KEY_COLUMNS = 8;

/** What the status line shows about a wait. */
export interface WaitStatus {
  readonly key: string;
  /** The holder's name. It is unknown if the server refuses locks or is unresponsive. */
  readonly holder: string | undefined;
  /** How long the holder has held the lock. */
  readonly heldMs?: number | undefined;
  /** The position in the queue, where 1 is next. It is unknown on a quorum. */
  readonly position?: number | undefined;
  readonly waitedMs: number;
}

/**
 * Formats the status line to fit in `columns`. If it is too long, the key is shortened first,
 * because the holder, position and time matter more.
 */
export function formatWaitingLine(wait: WaitStatus, columns: number): string {
  const { key, holder, heldMs, position, waitedMs } = wait;
  const waited = formatDuration(waitedMs);
  if (holder === undefined) {
    return truncate(
      `lock-cli: waiting ${waited} for the server to grant "${key}"`,
      columns,
    );
  }
  const heldFor = heldMs === undefined ? "" : ` for ${formatDuration(heldMs)}`;
  const tail = (position === undefined ? "" : `, position ${position}`) +
    `, waiting ${waited}`;
  const shortTail = `${
    position === undefined ? "" : ` #${position}`
  } ${waited}`;
  const formatLineWithKey = (name: string) =>
    `"${name}" held by ${holder}${heldFor}${tail}`;
  const keyColumns = Math.max(
    MIN_KEY_COLUMNS,
    columns - displayWidthOf(formatLineWithKey("")),
  );
  const candidates = [
    `lock-cli: ${formatLineWithKey(key)}`,
    formatLineWithKey(truncate(key, keyColumns)),
    `${holder}${heldFor}${tail}`,
    `${holder}${tail}`,
    truncate(holder, columns - displayWidthOf(shortTail)) + shortTail,
  ];
  return candidates.find((it) => displayWidthOf(it) <= columns) ??
    truncate(shortTail.trim(), columns);
}

/** Inspects `keys` in order, and returns the state of the first held lock. Ignores errors. */
export async function fetchFirstHeldLock(
  keys: readonly string[],
  { backend }: Servers,
): Promise<LockInfo | undefined> {
  for (const key of keys) {
    const info = await inspectLock(backend, key, { process: true })
      .catch(() => undefined);
    if (info?.held) return info;
  }
  return undefined;
}

/** The keys that lock-cli wants to acquire, and whether it may wait for them. */
interface WaitRequest {
  readonly keys: readonly string[];
  readonly waitMs: number;
  readonly isStandby?: boolean | undefined;
  readonly json: boolean;
}

/**
 * Whether to report a long wait even if stderr isn't a terminal. Cron mails any output, so we do
 * that only in CI, or if the lock-cli that started this one holds a key that we are waiting for.
 */
function shouldLogWithoutTerminal(
  { keys, waitMs, json }: WaitRequest,
): boolean {
  // If `waitMs` is 0, only `once` waits at all, for example for one lease in case the holder has
  // crashed. That wait is routine, and `once` has to skip its command silently. With `--json`, the
  // wait is already reported as events.
  if (waitMs === 0 || json) return false;
  const { CI = "", LOCK_KEY: outerKey } = process.env;
  const isInCi = !["", "0", "false"].includes(CI.toLowerCase());
  return isInCi || keys.some((key) => key === outerKey);
}

/** Tracks one wait for a lock, and reports its progress. */
export class WaitProgress {
  readonly #keys: readonly string[];
  readonly #mayWait: boolean;
  readonly #shouldLogWithoutTerminal: boolean;
  readonly #reporter: Reporter;
  #startedAt = performance.now();
  #endedAt: number | undefined;
  #position: number | undefined;
  #queuedKey: string | undefined;
  #holderInfo: LockInfo | undefined;
  #pollTimer: ReturnType<typeof setTimeout> | undefined;
  #logTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(request: WaitRequest, reporter: Reporter) {
    const { keys, waitMs, isStandby = false } = request;
    this.#keys = keys;
    this.#mayWait = waitMs > 0 || isStandby;
    this.#shouldLogWithoutTerminal = shouldLogWithoutTerminal(request);
    this.#reporter = reporter;
  }

  /** How long the wait has taken, in whole milliseconds. */
  get elapsedMs(): number {
    return Math.round((this.#endedAt ?? performance.now()) - this.#startedAt);
  }

  startReporting(servers: Servers): void {
    this.#startedAt = performance.now();
    if (!this.#mayWait || this.#reporter.isQuiet) return;
    const refreshStatusLine = async () => {
      // Check this at each poll, because the user may move lock-cli to the foreground at any time.
      if (this.#reporter.canShowProgress) {
        await this.#refreshHolderInfo(servers);
        if (this.#endedAt !== undefined) return;
        if (canRedraw()) {
          this.#reporter.showStatusLine((columns) =>
            formatWaitingLine(this.#currentStatus(), columns)
          );
        } else if (
          this.#position !== undefined || this.elapsedMs > POSITION_TIMEOUT_MS
        ) {
          // With `--verbose`, `handleLockEvent()` has already reported the wait.
          if (!this.#reporter.isVerbose) this.#printWaitMessage();
          return;
        }
      }
      this.#pollTimer = setTimeout(refreshStatusLine, POLL_MS);
    };
    this.#pollTimer = setTimeout(refreshStatusLine, SHOW_AFTER_MS);
    if (this.#shouldLogWithoutTerminal) {
      this.#logTimer = setTimeout(
        () => this.#fetchHolderAndLogWait(servers),
        LOG_AFTER_MS,
      );
    }
  }

  stopReporting(): void {
    this.#endedAt ??= performance.now();
    clearTimeout(this.#pollTimer);
    clearTimeout(this.#logTimer);
    this.#reporter.clearStatusLine();
  }

  /** Records our position in the queue from a `waiting` event of the library, and reports it. */
  handleLockEvent(event: LockEvent): void {
    if (event.type !== "waiting" || this.#endedAt !== undefined) return;
    const { key, place } = event;
    this.#position = place;
    this.#queuedKey = key;
    // On a terminal, the status line already shows the position.
    if (this.#reporter.canShowProgress && canRedraw()) return;
    this.#reporter.info(
      `waiting for "${escapeForTerminal(key)}", position ${place}`,
      { event: "waiting", key, place },
    );
  }

  async #refreshHolderInfo(servers: Servers): Promise<void> {
    // If no event has told us which key we are waiting for, search the keys in reverse order. They
    // are acquired in sorted order, so we may already hold the earlier ones ourselves.
    const keys = this.#queuedKey === undefined
      ? this.#keys.toSorted().reverse()
      : [this.#queuedKey];
    this.#holderInfo = await fetchFirstHeldLock(keys, servers);
  }

  /** Prints one line that names the holder, unless a terminal already shows the wait. */
  async #fetchHolderAndLogWait(servers: Servers): Promise<void> {
    if (this.#reporter.canShowProgress) return;
    await this.#refreshHolderInfo(servers);
    if (this.#endedAt === undefined) this.#printWaitMessage();
  }

  /** Prints an ordinary line about the wait, for a log or a terminal that can't redraw. */
  #printWaitMessage(): void {
    const { key, holder, position } = this.#currentStatus();
    const positionText = position === undefined ? "" : `, position ${position}`;
    this.#reporter.warn(
      holder === undefined
        ? `waiting for the server to grant "${key}"`
        : `waiting for "${key}", held by ${
          formatHolder(this.#holderInfo)
        }${positionText}`,
      { event: "waiting", key, place: position },
    );
  }

  #holderName(): string | undefined {
    if (this.#holderInfo?.held) return formatHolderName(this.#holderInfo);
    return this.#position === undefined ? undefined : "somebody";
  }

  #currentStatus(): WaitStatus {
    const info = this.#holderInfo;
    return {
      key: escapeForTerminal(info?.key ?? this.#queuedKey ?? this.#keys[0]),
      holder: this.#holderName(),
      heldMs: info?.heldMs,
      position: this.#position,
      waitedMs: this.elapsedMs,
    };
  }
}
