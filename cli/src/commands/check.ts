/** The subcommand `check`, which prints what the library's `checkSetup()` finds on the servers. */
import type { Finding } from "@dreamer/utils/lock/check";

import { EXIT, Failure } from "../failure.ts";
import type { Servers } from "../servers/connected.ts";
import process from "../system/process.ts";
import { canRedraw, report } from "../terminal/report.ts";
import { print, stdout } from "../terminal/streams.ts";
import { jsonLine } from "../terminal/text.ts";

type Marked = Finding & { readonly isIgnored: boolean };

const INDENT = " ".repeat(9);
const WIDEST = 80;
const COLORS = { danger: 31, warning: 33, unknown: 36, ok: 32 };
const ABOUT_CLIENTS =
  "To check your client's settings too, call checkSetup() in your application.";

const UNREACHABLE: Finding = {
  code: "connection",
  level: "danger",
  message: "lock-cli could not connect, so nothing else was checked.",
  remedy: "Start the server, or correct its URL.",
};

const FOR_CLUSTER =
  "Call checkSetup() with the Cluster client of your application.";

/** Prints the findings and the verdict. Returns the exit code, which `ignored` codes don't affect. */
export async function check(
  connecting: Promise<Servers>,
  ignored: readonly string[],
  json: boolean,
): Promise<number> {
  const findings = (await findAll(connecting, json))
    .map((it) => ({ ...it, isIgnored: ignored.includes(it.code) }));
  const dangers = findings.filter(({ level }) => level === "danger");
  if (json) print(jsonLine({ isSafe: dangers.length === 0, findings }));
  else {
    const shown = findings.filter(({ level }) => level !== "ok").map(toText);
    const isCluster = dangers.some(({ remedy }) => remedy === FOR_CLUSTER);
    const advice = isCluster ? FOR_CLUSTER : ABOUT_CLIENTS;
    print(shown.join("") + wrap(verdictOf(findings)) + wrap(advice));
  }
  return dangers.every(({ isIgnored }) => isIgnored) ? 0 : EXIT.notSafe;
}

async function findAll(connecting: Promise<Servers>, json: boolean) {
  try {
    const { on } = await connecting;
    // This is imported here so that the other subcommands don't have to load it.
    const { checkSetup } = await import("@dreamer/utils/lock/check");
    const { findings } = await checkSetup(on);
    // Our client is not the application's.
    return findings.filter(({ code }) => !code.startsWith("client-")).map(
      withOwnAdvice,
    );
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    const { exitCode, message } = error;
    if (exitCode !== EXIT.unavailable) throw error;
    // The reason goes to stderr, because a finding never contains an address.
    report(message, { event: "unreachable", message }, json);
    return [UNREACHABLE];
  }
}

/** Replaces the library's advice to use a Cluster client, because lock-cli has none. */
function withOwnAdvice(finding: Finding): Finding {
  if (!finding.remedy.includes("Cluster client")) return finding;
  const message = finding.message.replace(
    /, and the client .*/,
    ", which lock-cli doesn't support.",
  );
  return { ...finding, message, remedy: FOR_CLUSTER };
}

function toText({ code, level, message, remedy, isIgnored }: Marked): string {
  const hasColor = stdout.isTTY && canRedraw() && !process.env.NO_COLOR;
  const label = hasColor ? `\x1b[1;${COLORS[level]}m${level}\x1b[0m` : level;
  const title = label + INDENT.slice(level.length) + code;
  const body = wrap(message, INDENT) + wrap(remedy, INDENT);
  return `${title}${isIgnored ? " (ignored)" : ""}\n${body}\n`;
}

/** Says "Safe" only if every check ran and none found a danger, not even an ignored one. */
function verdictOf(findings: readonly Marked[]): string {
  const summary = summaryOf(findings);
  const dangers = findings.filter(({ level }) => level === "danger");
  if (dangers.some(({ isIgnored }) => !isIgnored)) {
    return `Not safe: ${summary}.`;
  }
  const found = dangers.length > 0
    ? "No other danger found"
    : "No danger found";
  const gap = gapIn(findings);
  if (gap !== undefined) return `${found}, but ${gap}: ${summary}.`;
  return `${dangers.length > 0 ? found : "Safe"}: ${summary}.`;
}

/** Counts the findings, as in "1 danger, 2 warnings, 5 ok". */
function summaryOf(findings: readonly Marked[]): string {
  const counts = { danger: 0, warning: 0, unknown: 0, ignored: 0, ok: 0 };
  for (const { level, isIgnored } of findings) {
    counts[isIgnored && level !== "ok" ? "ignored" : level]++;
  }
  return Object.entries(counts).filter(([, count]) => count > 0)
    .map(([name, count]) =>
      /danger|warning/.test(name) ? counted(count, name) : `${count} ${name}`
    ).join(", ");
}

/** Names the largest part of the check that is missing, if any is. */
function gapIn(findings: readonly Finding[]): string | undefined {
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
  if (unknown > 0) return `${counted(unknown, "check")} could not run`;
}

function counted(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

/** Breaks `text` between words, into lines that fit the terminal. */
function wrap(text: string, indent = ""): string {
  const columns = Math.min(stdout.columns || WIDEST, WIDEST);
  const lines: string[] = [];
  // A number stays with the word that it counts.
  for (const word of text.split(/(?<!\d) /)) {
    const longer = `${lines.at(-1)} ${word}`;
    if (lines.length > 0 && longer.length < columns) {
      lines[lines.length - 1] = longer;
    } else lines.push(indent + word);
  }
  return `${lines.join("\n")}\n`;
}
