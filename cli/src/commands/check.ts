/** The subcommand `check`, which prints what the library's `checkSetup()` finds on the servers. */
import type { Finding } from "@dreamer/utils/lock/check";

import { CliError, EXIT } from "../failure.ts";
import type { Servers } from "../servers/connected.ts";
import process from "../system/process.ts";
import { canRedraw, printMessage } from "../terminal/report.ts";
import { print, stdout } from "../terminal/streams.ts";
import { formatJsonLine } from "../terminal/passwords.ts";

type ReportedFinding = Finding & { readonly isIgnored: boolean };

const INDENT = " ".repeat(9);
const MAX_COLUMNS = 80;
const COLORS = { danger: 31, warning: 33, unknown: 36, ok: 32 };
const CLIENT_ADVICE =
  "To check your client's settings too, call checkSetup() in your application.";

const UNREACHABLE_FINDING: Finding = {
  code: "connection",
  level: "danger",
  message: "lock-cli could not connect, so nothing else was checked.",
  remedy: "Start the server, or correct its URL.",
};

const CLUSTER_ADVICE =
  "Call checkSetup() with the Cluster client of your application.";

/**
 * Prints the findings and a conclusion. Returns the exit code, which is 1 if there is a danger
 * whose code isn't in `ignoredCodes`.
 */
export async function runCheck(
  connecting: Promise<Servers>,
  ignoredCodes: readonly string[],
  json: boolean,
): Promise<number> {
  const findings = (await checkServersAndReportOutage(connecting, json))
    .map((it) => ({ ...it, isIgnored: ignoredCodes.includes(it.code) }));
  const dangers = findings.filter(({ level }) => level === "danger");
  if (json) print(formatJsonLine({ isSafe: dangers.length === 0, findings }));
  else {
    const paragraphs = findings.filter(({ level }) => level !== "ok").map(
      formatFinding,
    );
    const isCluster = dangers.some(({ remedy }) => remedy === CLUSTER_ADVICE);
    const advice = isCluster ? CLUSTER_ADVICE : CLIENT_ADVICE;
    print(
      paragraphs.join("") + wrapLines(formatConclusion(findings)) +
        wrapLines(advice),
    );
  }
  return dangers.every(({ isIgnored }) => isIgnored) ? 0 : EXIT.notSafe;
}

async function checkServersAndReportOutage(
  connecting: Promise<Servers>,
  json: boolean,
) {
  try {
    const { backend } = await connecting;
    // This is imported here so that the other subcommands don't have to load it.
    const { checkSetup } = await import("@dreamer/utils/lock/check");
    const { findings } = await checkSetup(backend);
    // Leave out findings about the database client, because they describe lock-cli's client and not
    // the application's.
    return findings.filter(({ code }) => !code.startsWith("client-")).map(
      replaceClusterAdvice,
    );
  } catch (error) {
    if (!(error instanceof CliError)) throw error;
    const { exitCode, message } = error;
    if (exitCode !== EXIT.unavailable) throw error;
    // Print `message` to stderr instead of putting it in the finding, because it contains the
    // server's address, and findings never do.
    printMessage(message, { event: "unreachable", message }, json);
    return [UNREACHABLE_FINDING];
  }
}

/** Replaces the library's advice to use a Redis Cluster client, which lock-cli doesn't have. */
function replaceClusterAdvice(finding: Finding): Finding {
  if (!finding.remedy.includes("Cluster client")) return finding;
  const message = finding.message.replace(
    /, and the client .*/,
    ", which lock-cli doesn't support.",
  );
  return { ...finding, message, remedy: CLUSTER_ADVICE };
}

function formatFinding(
  { code, level, message, remedy, isIgnored }: ReportedFinding,
): string {
  const hasColor = stdout.isTTY && canRedraw() && !process.env.NO_COLOR;
  const label = hasColor ? `\x1b[1;${COLORS[level]}m${level}\x1b[0m` : level;
  const title = label + INDENT.slice(level.length) + code;
  const body = wrapLines(message, INDENT) + wrapLines(remedy, INDENT);
  return `${title}${isIgnored ? " (ignored)" : ""}\n${body}\n`;
}

/**
 * Formats the conclusion below the findings. It says "Safe" only if every check ran and none found
 * a danger, not even an ignored one.
 */
function formatConclusion(findings: readonly ReportedFinding[]): string {
  const summary = formatFindingCounts(findings);
  const dangers = findings.filter(({ level }) => level === "danger");
  if (dangers.some(({ isIgnored }) => !isIgnored)) {
    return `Not safe: ${summary}.`;
  }
  const found = dangers.length > 0
    ? "No other danger found"
    : "No danger found";
  const missingChecks = describeMissingChecks(findings);
  if (missingChecks !== undefined) {
    return `${found}, but ${missingChecks}: ${summary}.`;
  }
  return `${dangers.length > 0 ? found : "Safe"}: ${summary}.`;
}

/** Counts the findings, as in "1 danger, 2 warnings, 5 ok". */
function formatFindingCounts(findings: readonly ReportedFinding[]): string {
  const counts = { danger: 0, warning: 0, unknown: 0, ignored: 0, ok: 0 };
  for (const { level, isIgnored } of findings) {
    counts[isIgnored && level !== "ok" ? "ignored" : level]++;
  }
  return Object.entries(counts).filter(([, count]) => count > 0)
    .map(([name, count]) =>
      /danger|warning/.test(name)
        ? formatCount(count, name)
        : `${count} ${name}`
    ).join(", ");
}

/**
 * Says which servers couldn't be reached, or else how many checks couldn't run. Returns `undefined`
 * if every check ran.
 */
function describeMissingChecks(
  findings: readonly Finding[],
): string | undefined {
  const unreached = findings
    .filter(({ code, level }) =>
      code === "connection" && /danger|warning/.test(level)
    )
    .map(({ message }) =>
      /^Server \d+/.exec(message)?.[0].toLowerCase() ?? "the server"
    );
  if (unreached.length > 0) {
    return `${unreached.join(" and ")} could not be checked`;
  }
  const unknown = findings.filter(({ level }) => level === "unknown").length;
  if (unknown > 0) return `${formatCount(unknown, "check")} could not run`;
}

function formatCount(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

/** Breaks `text` between words, into lines that fit the terminal. */
function wrapLines(text: string, indent = ""): string {
  const columns = Math.min(stdout.columns || MAX_COLUMNS, MAX_COLUMNS);
  const lines: string[] = [];
  // Never break the line after a number, so that "2 warnings" stays together.
  for (const word of text.split(/(?<!\d) /)) {
    const longer = `${lines.at(-1)} ${word}`;
    if (lines.length > 0 && longer.length < columns) {
      lines[lines.length - 1] = longer;
    } else lines.push(indent + word);
  }
  return `${lines.join("\n")}\n`;
}
