/** Hides the passwords of URLs in the arguments and labels that lock-cli prints. */

import { escapeForTerminal, escapeJsonForTerminal } from "./escaping.ts";
import { quoteForShell } from "./shell_quoting.ts";

/** Makes a label safe to print, and hides the password of each URL in it. */
export function sanitizeLabel(text: string): string {
  return escapeForTerminal(redactUrlsInText(text));
}

/** Makes an argument safe to print, and hides its password if it is a URL. */
export function sanitizeArgument(text: string): string {
  return escapeForTerminal(redactUrlLogin(text));
}

/** Formats arguments as a shell command line, without passwords. */
export function formatCommandLine(args: readonly string[]): string {
  return args.map(redactUrlLogin).map(quoteForShell).join(" ");
}

/** Formats `value` as a line of JSON for `--json`, and hides URL passwords in each `label`. */
export function formatJsonLine(value: unknown): string {
  const redactLabel = (name: string, member: unknown) =>
    name === "label" && typeof member === "string"
      ? redactUrlsInText(member)
      : member;
  return `${escapeJsonForTerminal(JSON.stringify(value, redactLabel))}\n`;
}

/** If `text` is a URL, replaces its user and password, and any password parameter, with `***`. */
function redactUrlLogin(text: string): string {
  // Keep an `@` in the value of `password=`. In `redis://user:a?password=b@host`, that text is
  // really part of the login, and the second `replace()` needs the `@` to find and hide the login.
  const redactValue = (_: string, name: string, value: string) =>
    name + (value.includes("@") ? "***@***" : "***");
  // Hide everything from `://` to the last `@`, because a password may contain spaces and slashes.
  return text.replace(/([?&]\w*password=)([^&]*)/gs, redactValue)
    .replace(/(\w:\/\/).*@/gs, "$1***@");
}

/** Hides the user and password of each URL in `text`. */
function redactUrlsInText(text: string): string {
  return text.replace(/[^ "']+/g, redactUrlLogin);
}
