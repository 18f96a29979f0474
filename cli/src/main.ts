/** Parses the command line and dispatches to the subcommand. */
import { basename } from "node:path";

import { completionFor } from "./arguments/completion.ts";
import { EXIT, Failure, misused } from "./failure.ts";
import { helpOf } from "./arguments/help.ts";
import { labelFor, LONGEST_LABEL, type Wanted } from "./lock/hold.ts";
import { passesDescriptors } from "./child/inherited.ts";
import { forget } from "./commands/forget.ts";
import { free, ls, show } from "./commands/look.ts";
import { after } from "./timers.ts";
import { acquire, extend, release } from "./commands/manual.ts";
import {
  putNameFirst,
  readArguments,
  type Said,
  similarOption,
} from "./arguments/options.ts";
import process from "./process.ts";
import { programOf } from "./child/processes.ts";
import { report } from "./terminal/report.ts";
import { type Errand, run } from "./commands/run.ts";
import { type Place, readPlaces } from "./servers/places.ts";
import { connectTo } from "./servers/servers.ts";
import {
  flush,
  print,
  stderr,
  stdout,
  whyUnwritten,
} from "./terminal/streams.ts";
import {
  ALL_OPTIONS,
  SUBCOMMANDS,
  takesCommand,
} from "./arguments/subcommands.ts";
import { isTypo, redact, toLine } from "./terminal/text.ts";
import { watch } from "./commands/watch.ts";

/** The same as in deno.json and package.json, as a test checks. */
export const VERSION = "0.3.0";

const DEFAULT_TTL_MS = 30_000;
const DEFAULT_GRACE_MS = 5_000;

/** Runs the program with `args`. Returns the exit code. */
export async function main(args: readonly string[]): Promise<number> {
  try {
    const exitCode = await dispatch(args);
    await flush(stdout);
    const why = whyUnwritten();
    if (why === undefined) return exitCode;
    throw new Failure(EXIT.unwritten, `cannot write to stdout (${why})`);
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    const { exitCode, message } = error;
    report(message, { event: "failed", exitCode, message }, wantsJson(args));
    return exitCode;
  }
}

/** Whether `args` contain `--json`, even if other arguments are wrong. */
function wantsJson(args: readonly string[]): boolean {
  const end = args.indexOf("--");
  return (end < 0 ? args : args.slice(0, end)).includes("--json");
}

async function dispatch(all: readonly string[]): Promise<number> {
  const [name, ...args] = putNameFirst(all);
  if (name === undefined) {
    stderr.write(helpOf());
    return EXIT.usage;
  }
  if (name === "--help" || name === "-h" || name === "help") {
    const [about] = args;
    print(helpOf(isSubcommand(about) ? about : undefined));
    return 0;
  }
  if (name === "--version" || name === "-V") {
    print(`lock-cli ${VERSION}\n`);
    return 0;
  }
  if (name.startsWith("-")) {
    const advice = similarOption(name, ALL_OPTIONS) ?? "see lock-cli --help";
    return misused(`unknown option "${redact(name)}"; ${advice}`);
  }
  if (!isSubcommand(name)) {
    return misused(
      `unknown command "${redact(name)}"; ${insteadOf(name, args)}`,
    );
  }
  const subcommand = SUBCOMMANDS[name];
  const said = readArguments(name, subcommand, args);
  if (said.has("help")) {
    print(helpOf(name));
    return 0;
  }
  if (name === "completion") {
    const script = completionFor(said.operands[0]);
    if (script === undefined) misused("the shell must be bash or zsh");
    print(script);
    return 0;
  }
  if (takesCommand(subcommand)) return await run(readErrand(name, said));
  if (name === "acquire") return await acquire(readAcquire(said));
  const ttlMs = name === "extend" ? readTtl(said, name) : 0;
  const everyMs = said.duration("every") ?? 1_000;
  if (everyMs < 100) misused("--every must be at least 100ms");
  const places = placesOf(said);
  const limitMs = said.duration("limit") ?? Infinity;
  if (limitMs === 0) misused("--limit must be greater than 0");
  const begunAt = performance.now();
  const servers = await Promise.race([
    connectTo(places, said.text("cacert")),
    after(limitMs),
  ]);
  if (servers === undefined) {
    throw new Failure(EXIT.unavailable, "no server replied within --limit");
  }
  const [operand = "*", token] = said.operands;
  const view = {
    json: said.has("json"),
    all: said.has("all"),
    waiting: said.has("waiting"),
    quiet: said.has("quiet"),
    yes: said.has("yes"),
    limitMs: limitMs - (performance.now() - begunAt),
  };
  const handlers: Record<string, () => Promise<number>> = {
    ls: () => ls(servers, operand, view),
    show: () => show(servers, operand, view),
    watch: () => watch(servers, operand, everyMs, view),
    free: () => free(servers, operand, view),
    forget: () => forget(servers, operand, view),
    extend: () => extend(servers, operand, token, ttlMs, view),
    release: () => release(servers, operand, token, view),
  };
  return await handlers[name]();
}

/** What to call instead of the unknown command `name`. */
function insteadOf(name: string, args: readonly string[]): string {
  const names = Object.keys(SUBCOMMANDS);
  const hasCommand = args.some((one) => one === "--" || one === "-c");
  const similar = names.find((one) =>
    isTypo(name, one) && takesCommand(SUBCOMMANDS[one]) === hasCommand
  );
  if (similar) return `try lock-cli ${toLine([similar, ...args])}`;
  // Without another word before the command, this is the key, and `run` is missing.
  const isKey = hasCommand && args[0].startsWith("-");
  if (isKey) return `try lock-cli run ${toLine([name, ...args])}`;
  return `the commands are ${names.join(", ")}`;
}

function placesOf(said: Said): Place[] {
  return readPlaces(
    ["server", "redis"].flatMap((name) =>
      (said.all(name) ?? []).map((url) => ({ option: `--${name}`, url }))
    ),
  );
}

function isSubcommand(name = ""): boolean {
  return Object.hasOwn(SUBCOMMANDS, name);
}

/** Reads `--ttl`. Commands that don't renew the lock have no default. */
function readTtl(said: Said, name: string, defaultMs?: number): number {
  const ttlMs = said.duration("ttl") ?? defaultMs ??
    misused(`${name} needs --ttl TIME, because the lock is not renewed`);
  return ttlMs >= 100 ? ttlMs : misused("--ttl must be at least 100ms");
}

/** Reads the common options of `run`, `once` and `acquire`. */
function readWanted(said: Said, name: string): Omit<Wanted, "ttlMs" | "label"> {
  // For `once`, a taken lock means that another host does the work.
  const isOnce = name === "once";
  const code = said.text("conflict-exit-code") ?? `${isOnce ? 0 : EXIT.taken}`;
  if (!/^\d+$/.test(code) || Number(code) > 255) {
    misused("--conflict-exit-code must be a number from 0 to 255");
  }
  const wait = said.duration("wait");
  if (wait !== undefined && said.has("no-wait")) {
    misused("--wait and --no-wait cannot be used together");
  }
  const places = placesOf(said);
  const keys = said.operands;
  return {
    places,
    cacert: said.text("cacert"),
    keys,
    ...readSharing(said, keys.length > 1 || places.length > 1),
    waitMs: wait ?? (isOnce || said.has("no-wait") ? 0 : Infinity),
    isRenewed: name !== "acquire",
    takenCode: Number(code),
    json: said.has("json"),
    verbose: said.has("verbose"),
    quiet: said.has("quiet"),
  };
}

/** Reads `--permits` and `--shared`. */
function readSharing(
  said: Said,
  hasOneHolder: boolean,
): Pick<Wanted, "permits" | "isShared"> {
  const permits = said.text("permits");
  const isShared = said.has("shared");
  if (permits !== undefined && !/^[1-9]\d{0,8}$/.test(permits)) {
    misused(
      `--permits must be a positive integer, got "${redact(permits)}"`,
    );
  }
  if (permits !== undefined && isShared) {
    misused("--permits and --shared cannot be used together");
  }
  if ((permits !== undefined || isShared) && hasOneHolder) {
    const option = isShared ? "--shared" : "--permits";
    misused(`${option} works only with one KEY on one server`);
  }
  return {
    permits: permits === undefined ? undefined : Number(permits),
    isShared,
  };
}

function readLabel(said: Said): string | undefined {
  const label = said.text("label");
  return label === undefined || label.length <= LONGEST_LABEL
    ? label
    : misused(`--label must be at most ${LONGEST_LABEL} characters`);
}

function readAcquire(said: Said): Wanted {
  return {
    ttlMs: readTtl(said, "acquire"),
    // The process id of the calling script, as this program ends at once.
    label: readLabel(said) ??
      labelFor(process.ppid, programOf(process.ppid)),
    ...readWanted(said, "acquire"),
  };
}

/** Reads the options of `run` and `once`. */
function readErrand(name: string, said: Said): Errand {
  const ttlMs = readTtl(said, name, DEFAULT_TTL_MS);
  const longestMs = Math.floor(ttlMs / 3);
  const graceMs = said.duration("grace") ??
    Math.min(DEFAULT_GRACE_MS, longestMs);
  if (graceMs > longestMs) {
    misused("--grace must be at most a third of --ttl");
  }
  const onLost = said.text("on-lost") ?? "stop";
  if (onLost !== "stop" && onLost !== "ignore") {
    misused("--on-lost must be stop or ignore");
  }
  const keepMs = said.duration("keep");
  if (name === "once" && !keepMs) {
    misused("once needs --keep TIME: how long to keep other hosts out");
  }
  const { command } = said;
  const path = command.slice(1).find((word) => /^\/dev\/fd\/\d+$/.test(word));
  if (path !== undefined && !passesDescriptors) {
    misused(
      `cannot pass "${path}" to the command on this system; use a regular file, or run lock-cli with Deno`,
    );
  }
  return {
    command,
    ttlMs,
    graceMs,
    onLost,
    label: readLabel(said) ?? labelFor(process.pid, basename(command[0])),
    isSingleChild: said.has("single-child"),
    keepMs,
    keepFailed: said.has("keep-failed"),
    ...readWanted(said, name),
  };
}
