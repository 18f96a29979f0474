/**
 * Starts and stops a command on Windows. There, commands such as `npm` are batch files, which only
 * cmd.exe can run, and there are neither signals nor process groups.
 */
import { spawnSync } from "node:child_process";
import { win32 } from "node:path";

import process from "../system/process.ts";
import { failure, firstLineOf, isFile, type Launch } from "./program.ts";

/** The shell that runs the line of `-c`, and batch files. */
export const CMD = "cmd.exe";

/** The endings of the files that Windows runs. */
const ENDING = /\.(com|exe|bat|cmd)$/i;
const BATCH_ENDING = /\.(bat|cmd)$/i;
/** The most characters that cmd.exe reads. */
const LONGEST_LINE = 8_191;
/** How long `taskkill` may take. If it fails, only the command itself is killed. */
const KILL_MS = 5_000;

function systemProgram(name: string): string {
  return win32.join(process.env.SystemRoot ?? "C:\\Windows", "System32", name);
}

/**
 * Returns how to start a command.
 *
 * @throws {Failure} The command can't be run.
 */
export function resolveOnWindows(
  [program, ...args]: readonly string[],
): Launch {
  // This command stands for our option `-c`. The shell itself has no such option.
  if (program === CMD && args[0] === "-c" && args.length === 2) {
    return inCmd(program, args[1].trim());
  }
  const file = findCommand(program);
  if (file === undefined && isScript(program)) {
    throw failure(
      program,
      "it is not a program; put its interpreter before it",
    );
  }
  if (file !== undefined && BATCH_ENDING.test(file)) {
    return inCmd(program, [file, ...args].map(quoteForBatch).join(" "));
  }
  // The runtime searches for a program by itself, and also finds aliases that `stat()` can't read.
  // But without the ending, Bun and Deno could pick a batch file instead.
  const needsEnding = file !== undefined && !ENDING.test(program);
  return { file: needsEnding ? program + win32.extname(file) : program, args };
}

/**
 * Returns the file that `name` stands for, and prefers a program to a batch file. Yarn, for example,
 * puts a node.cmd first on the PATH. Through that file, a job would survive if lock-cli were killed,
 * whereas Windows ends a program that lock-cli has started itself.
 */
function findCommand(name: string): string | undefined {
  if (ENDING.test(name)) return find(name, [""]);
  return find(name, [".com", ".exe"]) ?? find(name, [".bat", ".cmd"]);
}

/** Whether `path` is a file without the signature of a program, which may have any ending. */
function isScript(path: string): boolean {
  return isFile(path) && !firstLineOf(path, "latin1").startsWith("MZ");
}

/** Searches the working directory last, so that a file in it can't replace an installed one. */
function find(name: string, endings: readonly string[]): string | undefined {
  const isPath = /[\\/:]/.test(name);
  const folders = isPath ? [] : (process.env.PATH ?? "").split(";");
  return [...folders.filter(Boolean), ""]
    .map((folder) => win32.resolve(folder.replaceAll('"', ""), name))
    .flatMap((path) => endings.map((ending) => path + ending))
    .find(isFile);
}

/** Returns how to run `line` in cmd.exe. `program` is the name for an error message. */
function inCmd(program: string, line: string): Launch {
  // cmd.exe would silently drop the rest, even inside quotes.
  if (/[\r\n]/.test(line)) {
    throw failure(program, "on Windows, a command can't have a line break");
  }
  if (line.length > LONGEST_LINE) {
    const why = `on Windows, a command can't exceed ${LONGEST_LINE} characters`;
    throw failure(program, why);
  }
  // These options override the registry, which may run a script first, turn off `%cd:~,%`, or turn
  // on the expansion of `!NAME!`.
  const args = ["/d", "/e:on", "/v:off", "/s", "/c", `"${line}"`];
  return { file: systemProgram(CMD), args, isVerbatim: true };
}

/** Quotes a word, so that it stays text for cmd.exe and for a program that gets it through `%*`. */
export function quoteForBatch(word: string): string {
  // A batch file sees the quotes in `%1`, so a plain word gets none. A final backslash is not
  // plain, because it would escape the closing quote of `"%~1"`.
  if (/^[\w.:/\\@+-]+$/.test(word) && !word.endsWith("\\")) return word;
  const text = word.replace(/\\+(?="|$)/g, "$&$&").replaceAll('"', '""');
  // cmd.exe expands `%NAME%` even inside quotes. An empty part of `%cd%` after each `%` prevents it.
  return `"${text.replaceAll("%", "%%cd:~,%")}"`;
}

/** Terminates a process and its descendants. It finds them through their parents. */
export function killTree(pid: number): void {
  const args = ["/pid", `${pid}`, "/t", "/f"];
  spawnSync(systemProgram("taskkill.exe"), args, {
    stdio: "ignore",
    timeout: KILL_MS,
  });
}
