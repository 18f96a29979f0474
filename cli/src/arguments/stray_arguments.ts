/**
 * Detects arguments that would be taken for keys by mistake, such as `hour` in `--wait 1 hour`, and
 * suggests the command line that the user probably meant.
 */
import { throwUsageError } from "../failure.ts";
import { tryParseDurationMs } from "../terminal/durations.ts";
import { formatKeys, formatSuggestedLine } from "../terminal/lists.ts";
import { sanitizeArgument } from "../terminal/passwords.ts";
import { ALL_OPTIONS, type Subcommand, takesCommand } from "./subcommands.ts";

/**
 * Matches the dashes at the start of an argument, if the first one is typographic. Editors and web
 * pages often put such a dash in place of `-` or `--`.
 */
const TYPOGRAPHIC_DASHES = /^(?!-)[-\u2010-\u2015\u2212\ufe58\ufe63\uff0d]+/;

/** A subcommand and its arguments, split at the `--` that precedes a command. */
export interface Invocation {
  readonly name: string;
  readonly subcommand: Subcommand;
  /** The arguments that are meant for lock-cli itself. */
  readonly ownArgs: readonly string[];
  /** The options and operands in `ownArgs`, as `parseArgs()` reports them. */
  readonly tokens: readonly Token[];
  /** The arguments after `--`, if there is one and the subcommand runs a command. */
  readonly afterSeparator: readonly string[] | undefined;
}

interface Token {
  readonly kind: "option" | "positional" | "option-terminator";
  readonly index: number;
  readonly name?: string;
  readonly value?: string | undefined;
}

/**
 * Throws a usage error if an operand is an option that was pasted with a typographic dash, as in
 * `run –n -- job`. Other keys may start with such a dash. A pattern may not, because it is optional:
 * even a misspelled option would be accepted as the pattern, and silently match nothing.
 */
export function checkNoPastedOption(invocation: Invocation): void {
  const { subcommand } = invocation;
  const isPattern = subcommand.operands[0] === "PATTERN";
  const pasted = findOperandsWithTypographicDash(invocation).find((operand) =>
    isPattern || spellsOption(operand.replace(TYPOGRAPHIC_DASHES, ""))
  );
  if (pasted === undefined) return;
  throwUsageError(
    adviceToReplaceDash(pasted) + adviceForLiteralKey(subcommand),
  );
}

/**
 * Whether `text` would be `--` or options if hyphens preceded it, as with `wait=5`, `nq` or `w5`.
 */
function spellsOption(text: string): boolean {
  if (text === "" || Object.hasOwn(ALL_OPTIONS, text.split("=", 1)[0])) {
    return true;
  }
  const letters = /^([a-z]+)(?:\d.*)?$/i.exec(text)?.[1];
  const shortNames = Object.values(ALL_OPTIONS).map(({ short }) => short);
  return letters !== undefined &&
    [...letters].every((letter) => shortNames.includes(letter));
}

/** Says how to pass a key that looks like an option, if the subcommand has a way to do so. */
function adviceForLiteralKey(subcommand: Subcommand): string {
  if ("key" in subcommand.options) {
    return ". If it is a key, put --key before it";
  }
  return subcommand.operands[0] === "KEY" && !takesCommand(subcommand)
    ? ". If it is a key, put -- before it"
    : "";
}

/**
 * Throws a usage error if one of several `keys` may be an argument that wasn't meant as a key. All
 * keys must be the same up to their first colon, and be either all before `-c` or all after it. It
 * isn't enough that each has a colon, because arguments such as `host:5432`, `app:v2` and URLs have
 * one too.
 */
export function checkNoStrayArguments(
  invocation: Invocation,
  keys: readonly string[],
): void {
  const prefix = keys[0].slice(0, keys[0].indexOf(":") + 1);
  const hasPrefix = prefix !== "" && keys.every((it) => it.startsWith(prefix));
  if (hasPrefix && !hasKeysAroundCommandOption(invocation)) return;
  // The message names only the first few keys, so move the stray ones to the front.
  const [first, ...others] = keys;
  const { stray = [], alike = [] } = Object.groupBy(
    others,
    (key) => key.startsWith(prefix) ? "alike" : "stray",
  );
  const quotedKeys = formatKeys([first, ...stray, ...alike], sanitizeArgument);
  const problem = hasPrefix
    ? "are on both sides of -c"
    : `don't share a prefix such as "lock:"`;
  const advice = adviceForStrayArgument(invocation) ??
    "remove the extra words, or quote the value that they belong to";
  throwUsageError(
    `${quotedKeys} ${problem}. ` +
      `If they are all keys, put --key before each. Otherwise, ${advice}`,
  );
}

/** Whether there are keys before and after `-c`, as in `run db:main -c ./task.sh db:seed`. */
function hasKeysAroundCommandOption({ tokens }: Invocation): boolean {
  const commandIndex = tokens.findIndex(({ name }) => name === "command");
  return commandIndex >= 0 && tokens.slice(0, commandIndex).some(isKeyToken) &&
    tokens.slice(commandIndex).some(isKeyToken);
}

/**
 * Guesses how to correct a command line that has already been found invalid. A wrong guess affects
 * only the error message.
 */
export function adviceForStrayArgument(
  invocation: Invocation,
): string | undefined {
  return adviceForTypographicDash(invocation) ??
    adviceForMissingQuotes(invocation) ??
    adviceForMissingSeparator(invocation);
}

/** Suggests a hyphen if an operand starts with a typographic dash. */
function adviceForTypographicDash(invocation: Invocation): string | undefined {
  const [operand] = findOperandsWithTypographicDash(invocation);
  return operand && adviceToReplaceDash(operand);
}

function adviceToReplaceDash(operand: string): string {
  return `replace the typographic dash in "${
    sanitizeArgument(operand)
  }" with - or --`;
}

/** Returns the operands that start with a typographic dash, except those after `--`. */
function findOperandsWithTypographicDash({ tokens }: Invocation): string[] {
  const operands: string[] = [];
  for (const { kind, value = "" } of tokens) {
    if (kind === "option-terminator") break;
    if (kind === "positional" && TYPOGRAPHIC_DASHES.test(value)) {
      operands.push(value);
    }
  }
  return operands;
}

/**
 * Suggests quotes if an operand seems to be the rest of an option's value, as in `--wait 1 hour` or
 * `KEY -c ./job.sh staging`.
 */
function adviceForMissingQuotes(invocation: Invocation): string | undefined {
  const { subcommand, ownArgs, tokens } = invocation;
  for (const [index, { name = "", value }] of tokens.entries()) {
    const next = tokens[index + 1];
    if (next?.kind !== "positional") continue;
    const isShellLine = name === "command" && next !== tokens.find(isKeyToken);
    const isDuration = subcommand.options[name]?.placeholder === "TIME" &&
      tryParseDurationMs(`${value} ${next.value}`) !== undefined;
    if (!isShellLine && !isDuration) continue;
    const start = next.index - 1;
    const parts = isShellLine
      ? ownArgs.slice(start)
      : ownArgs.slice(start, start + 2);
    const args = ownArgs.toSpliced(start, parts.length, parts.join(" "));
    return `add quotes: ${formatCorrectedLine(invocation, args)}`;
  }
}

/**
 * Suggests `--` or `-c` if an operand after the first key may be the start of the command, as in
 * `run deploy ls -la`. That includes `run deploy sh -c LINE`, where `sh` is not a second key, and
 * the `-c` belongs to `sh`.
 */
function adviceForMissingSeparator(invocation: Invocation): string | undefined {
  const { subcommand, ownArgs, tokens, afterSeparator } = invocation;
  const commandStart = tokens.filter(isKeyToken).slice(1)
    .find(({ kind }) => kind === "positional")?.index;
  if (commandStart === undefined || !takesCommand(subcommand)) return undefined;
  if (
    tokens.some(({ name, index }) => name === "command" && index < commandStart)
  ) {
    return undefined;
  }
  // If the line already has a `--`, an operand with a colon is more likely a key than a program.
  if (afterSeparator && ownArgs[commandStart].includes(":")) return undefined;
  // If the command is one argument that contains spaces, it is a shell line. It then needs `-c`, as
  // it does for flock(1).
  const isShellLine = !afterSeparator && ownArgs.length === commandStart + 1 &&
    /\s/.test(ownArgs[commandStart]);
  const args = ownArgs.toSpliced(commandStart, 0, isShellLine ? "-c" : "--");
  return `put -- or -c before the command: ${
    formatCorrectedLine(invocation, args)
  }`;
}

function isKeyToken({ kind, name }: Token): boolean {
  return kind === "positional" || name === "key";
}

/**
 * Formats a corrected command line for an error message. It leaves out the arguments after `--`,
 * which may contain secrets.
 */
function formatCorrectedLine(
  { name, afterSeparator }: Invocation,
  args: readonly string[],
): string {
  return `lock-cli ${name} ${formatSuggestedLine(args)}${
    afterSeparator ? " -- …" : ""
  }`;
}
