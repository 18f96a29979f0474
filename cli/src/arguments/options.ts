/** Parses the options and operands of a subcommand, using the table in `subcommands.ts`. */
import { parseArgs } from "node:util";

import { failUsage } from "../failure.ts";
import { ALL_OPTIONS, type Subcommand, takesCommand } from "./subcommands.ts";
import { report } from "../terminal/report.ts";
import {
  isTypo,
  readDuration,
  redact,
  showDuration,
  toLine,
} from "../terminal/text.ts";

/** Ten years. Longer times are probably typing errors. */
const LONGEST_MS = 3_652 * 86_400_000;
const USE_FREE = ". To release someone else's lock, use `lock-cli free KEY`.";

/** The operands, command and options that follow the name of a subcommand. */
export interface ParsedArguments {
  readonly operands: readonly string[];
  readonly command: readonly string[];
  has(name: string): boolean;
  text(name: string): string | undefined;
  all(name: string): string[] | undefined;
  /** Reads a duration in milliseconds, and prints a warning if its unit is probably missing. */
  duration(name: string): number | undefined;
}

/** Moves the subcommand to the front if options precede it, as in `lock-cli --server URL run`. */
export function putNameFirst(args: readonly string[]): readonly string[] {
  let at = 0;
  while (args[at]?.startsWith("-")) {
    const [written, value] = args[at].split("=", 2);
    const found = Object.entries(ALL_OPTIONS).find(([name, { short }]) =>
      written === `--${name}` || short && written === `-${short}`
    );
    if (found === undefined) return args.slice(at);
    if (found[0] === "help" && at === args.length - 1) return args.slice(at);
    at += found[1].value === undefined || value !== undefined ? 1 : 2;
  }
  if (at >= args.length) return args;
  return [args[at], ...args.slice(0, at), ...args.slice(at + 1)];
}

function toParserOptions({ options }: Subcommand) {
  return Object.fromEntries(
    Object.entries(options).map(([name, { value, short, multiple }]) => [
      name,
      {
        type: value === undefined ? "boolean" as const : "string" as const,
        ...short && { short },
        ...multiple && { multiple },
      },
    ]),
  );
}

/**
 * Suggests a corrected command line if `--` is missing, as in `run deploy ls -la`. Returns
 * `undefined` if no argument could be a command.
 *
 * In `run deploy sh -c LINE`, the `-c` is an option of `sh`, and `sh` is not a second key.
 */
function withSeparator(
  name: string,
  subcommand: Subcommand,
  args: readonly string[],
): string | undefined {
  const { tokens } = parseArgs({
    args: [...args],
    allowPositionals: true,
    strict: false,
    tokens: true,
    options: toParserOptions(subcommand),
  });
  const at = tokens.filter(({ kind }) => kind === "positional")[1]?.index;
  const line = tokens.find((token) =>
    token.kind === "option" && token.name === "command"
  );
  if (at === undefined || line !== undefined && line.index < at) {
    return undefined;
  }
  const before = toLine(args.slice(0, at));
  const after = toLine(args.slice(at));
  // A single argument that contains spaces is a shell command, as it is for flock(1).
  const isLine = args.length === at + 1 && /\s/.test(args[at]);
  return `lock-cli ${name} ${before} ${isLine ? "-c" : "--"} ${after}`;
}

/** Suggests one of `options` if `typed` looks like a misspelling of it. */
export function similarOption(
  typed: string,
  options: Subcommand["options"],
): string | undefined {
  const [written] = typed.split("=", 1);
  const similar = Object.keys(options).find((one) =>
    isTypo(written, `--${one}`)
  );
  return similar && `did you mean --${similar}?`;
}

/** Parses the arguments that follow the name of a subcommand. */
export function readArguments(
  name: string,
  subcommand: Subcommand,
  args: readonly string[],
): ParsedArguments {
  const { operands } = subcommand;
  const [least, most] = subcommand.count ?? [operands.length, operands.length];
  const hasCommand = takesCommand(subcommand);
  const at = hasCommand ? args.indexOf("--") : -1;
  const own = at < 0 ? [...args] : args.slice(0, at);
  let command = at < 0 ? [] : args.slice(at + 1);
  let parsed: { values: Record<string, unknown>; positionals: string[] };
  const checkSeparator = () => {
    const example = hasCommand && at < 0 &&
      withSeparator(name, subcommand, own);
    if (example) failUsage(`put -- or -c before the command: ${example}`);
  };
  try {
    parsed = parseArgs({
      args: own,
      allowPositionals: true,
      options: toParserOptions(subcommand),
    });
  } catch (error) {
    checkSeparator();
    // Only the first sentence helps the user. The rest is about `parseArgs()`.
    const [first] = redact((error as Error).message)
      .replace(
        /^Option '(?:-\w, )?(--[\w-]+).* argument .*/s,
        "$1 needs a value",
      )
      .split(/\.(?: |\\n)/);
    const unknown = /^Unknown option '(--[^']+)'/.exec(first)?.[1] ?? "";
    const advice = similarOption(unknown, subcommand.options) ??
      `see lock-cli ${name} --help`;
    return failUsage(`${first}; ${advice}`);
  }
  const { values, positionals } = parsed;
  if (values.help !== true) {
    if (positionals.length < least) {
      const missing = operands[positionals.length];
      const hint = name === "release" && missing === "TOKEN" ? USE_FREE : "";
      failUsage(`${name} needs a ${missing}${hint}`);
    }
    const line = values.command as string | undefined;
    if (line !== undefined) {
      if (at >= 0) failUsage("pass the command with -c or after --, not both");
      if (line.trim() === "") failUsage("-c needs a command");
      checkSeparator();
      command = ["/bin/sh", "-c", line];
    }
    if (hasCommand && command.length === 0) {
      checkSeparator();
      failUsage(`${name} needs a command after --`);
    }
    if (positionals.length > most) {
      const extra = redact(positionals[most]);
      const hint = hasCommand
        ? "; put the command after --"
        : operands[0] === "PATTERN"
        ? `; quote the pattern so the shell does not expand it: ${name} 'a*'`
        : "";
      failUsage(`unexpected argument "${extra}"${hint}`);
    }
    const empty = positionals.indexOf("");
    if (empty >= 0) {
      // The last operand may be repeated.
      const [what] = (operands[empty] ?? operands.at(-1)).split(":");
      failUsage(`the ${what.toLowerCase()} must not be empty`);
    }
    if (command[0] === "") failUsage("the command must not be empty");
  }
  return {
    operands: positionals,
    command,
    has: (option) => values[option] === true,
    text: (option) => values[option] as string | undefined,
    all: (option) => values[option] as string[] | undefined,
    duration(option) {
      const text = values[option] as string | undefined;
      if (text === undefined) return undefined;
      const ms = readDuration(text) ?? failUsage(
        `--${option} must be a time such as 250ms, 30s or 5m, got "${
          redact(text)
        }"`,
      );
      if (ms > LONGEST_MS) failUsage(`--${option} must be at most ten years`);
      if (isLikeMs(option, text)) {
        warnAboutUnit(option, ms, values.json === true);
      }
      return ms;
    },
  };
}

/**
 * Whether a duration was probably meant as milliseconds: it is a bare multiple of 1,000, and not a
 * `--keep` of whole hours. The library has the same rule.
 */
function isLikeMs(option: string, text: string): boolean {
  if (option === "keep" && Number(text) % 3_600 === 0) return false;
  return /^[1-9]\d*000$/.test(text);
}

/** Warns that a bare number means seconds, because the mistake may show only after a crash. */
function warnAboutUnit(option: string, ms: number, json: boolean): void {
  const number = ms / 1_000;
  report(
    `--${option} is in seconds, so ${number} means ${showDuration(ms)}; ` +
      `write ${number}ms for milliseconds, or ${number}s to avoid this warning`,
    { event: "unitless", option, ms },
    json,
  );
}
