/** Reads the state of processes and the terminal from the operating system, and sends signals. */
import { spawnSync } from "node:child_process";
import {
  closeSync,
  existsSync,
  openSync,
  readdirSync,
  readFileSync,
} from "node:fs";
import { basename } from "node:path";
import { isatty } from "node:tty";

import { attempt } from "../failure.ts";
import process from "./process.ts";

export const windows = process.platform === "win32";
/** Whether processes can be read from `/proc`, in the format of Linux. */
const hasProc = process.platform === "linux" && existsSync("/proc/self/stat");

/** The result of sending a signal. `denied` means that the process belongs to another user. */
export type Delivery = "sent" | "gone" | "denied";

/** A running process. */
export interface Process {
  readonly pid: number;
  readonly parent: number;
  readonly group: number;
  /** The session, or the process group if the session is unknown. */
  readonly session: number;
  /** The start time, in no particular format. It distinguishes processes that had the same pid. */
  readonly start: string;
  /** The value of the variable that was passed to `listProcesses()`, if it could be read. */
  readonly mark: string | undefined;
}

/** Sends a signal. Signal 0 only checks whether that is possible. */
export function send(pid: number, signal: NodeJS.Signals | 0): Delivery {
  try {
    process.kill(pid, signal);
    return "sent";
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === "EPERM"
      ? "denied"
      : "gone";
  }
}

/**
 * Lists all running processes. The list is empty if the system has no way to list them.
 *
 * @param variable The environment variable to read as `mark`, in processes that are no older than
 * lock-cli.
 */
export function listProcesses(variable?: string): Process[] {
  if (windows) return [];
  return hasProc
    ? fromProc(variable)
    : fromPs(ps(["-A", "-o", "pid=,ppid=,pgid=,stat=,lstart="]));
}

function fromProc(variable: string | undefined): Process[] {
  const since = Number(statusOf("self")?.[START_TIME] ?? 0);
  return pidsInProc().flatMap((pid) => {
    const status = statusOf(pid);
    if (status === undefined || hasEnded(status)) return [];
    const [parent, group, session] = status.slice(1, 4).map(Number);
    const start = status[START_TIME];
    const mayHaveIt = variable !== undefined && Number(start) >= since;
    const mark = mayHaveIt ? valueIn(pid, variable) : undefined;
    return [{ pid, parent, group, session, start, mark }];
  });
}

function pidsInProc(): number[] {
  return readdirSync("/proc").filter((name) => /^\d+$/.test(name)).map(Number);
}

/**
 * Returns a cheap check for whether a process other than `known` may have started since this call,
 * and may still be running.
 */
export function watchForNew(): (known: number | undefined) => boolean {
  if (!hasProc) return () => true;
  const old = new Set(pidsInProc());
  return (known) => pidsInProc().some((pid) => !old.has(pid) && pid !== known);
}

/**
 * Sorts processes into the order in which to signal them. If a child died before its shell, the
 * shell would start its next command. Sorting by pid isn't enough, because pids wrap around.
 */
export function parentsFirst(all: readonly Process[]): Process[] {
  const left = new Map(all.map((one) => [one.pid, one]));
  const take = (pid: number): Process[] => {
    const one = left.get(pid);
    left.delete(pid);
    return one === undefined ? [] : [...take(one.parent), one];
  };
  return all.flatMap(({ pid }) => take(pid));
}

/** Whether a process that was listed is still running. */
export function isRunning({ pid, start }: Process): boolean {
  const status = statusOf(pid);
  if (status === undefined) return !hasProc && send(pid, 0) !== "gone";
  return status[START_TIME] === start && !hasEnded(status);
}

/**
 * Whether the process with this `statusOf()` has exited. The state only describes the main thread,
 * and other threads may outlive that.
 */
export function hasEnded(status: readonly string[]): boolean {
  return /[ZX]/.test(status[0]) && Number(status[THREADS]) <= 1;
}

/** Parses the output of ps(1), for systems without `/proc`. */
export function fromPs(list: string): Process[] {
  return list.split("\n").flatMap((line) => {
    const [pid, parent, group, state = "Z", ...start] = line.trim().split(
      /\s+/,
    );
    if (state.startsWith("Z")) return [];
    return [{
      pid: Number(pid),
      parent: Number(parent),
      group: Number(group),
      session: Number(group),
      start: start.join(" "),
      mark: undefined,
    }];
  });
}

/** Reads a variable from the environment that a process was started with. */
function valueIn(pid: number, variable: string): string | undefined {
  const variables = readProc(pid, "environ")?.split("\0");
  const prefix = `${variable}=`;
  return variables?.find((one) => one.startsWith(prefix))?.slice(prefix.length);
}

/**
 * Reads a file of a process in `/proc`. Returns `undefined` if the process has exited or belongs to
 * another user, or if the system isn't Linux.
 */
export function readProc(
  pid: number | "self",
  name: string,
): string | undefined {
  return attempt(() => readFileSync(`/proc/${pid}/${name}`, "utf8"));
}

function ps(args: readonly string[]): string {
  return spawnSync("ps", args, { encoding: "utf8" }).stdout ?? "";
}

/** The indexes of the flags, the number of threads and the start time in `statusOf()`. */
const FLAGS = 6;
const THREADS = 17;
const START_TIME = 19;
/** The flag `PF_FORKNOEXEC`. */
const BEFORE_EXEC = 0x40;

/**
 * Reads the fields of `/proc/PID/stat` that follow the name. They start with the state, parent,
 * group, session, terminal and foreground group. Returns `undefined` outside Linux.
 */
export function statusOf(pid: number | "self"): string[] | undefined {
  const stat = readProc(pid, "stat");
  return stat?.slice(stat.lastIndexOf(")") + 2).split(" ");
}

/** The name of a process's program, or of its script if the script has a `#!` line. */
export function programOf(pid: number): string | undefined {
  const name = readProc(pid, "comm")?.trim();
  if (name !== undefined) return name;
  if (windows) return undefined;
  return basename(ps(["-o", "comm=", "-p", `${pid}`]).trim()) || undefined;
}

/** Whether the process is stopped, for example by Ctrl-Z. */
export function isStopped(pid: number): boolean {
  const read = (pid: number) =>
    statusOf(pid) ?? [ps(["-o", "stat=", "-p", `${pid}`]).trim().charAt(0)];
  const readChildren = () =>
    listProcesses().filter(({ parent }) => parent === pid)
      .map((child) => read(child.pid));
  return countsAsStopped(read(pid), readChildren);
}

/**
 * Whether a process is stopped, given the `statusOf()` of the process and of its children.
 *
 * A shell that is inside vfork() doesn't stop itself, but waits for its stopped child in state D.
 * Any process can be in that state briefly, including a lock-cli that has stopped its command and
 * is about to stop itself. The difference is that the shell's child hasn't called exec() yet.
 */
export function countsAsStopped(
  [state]: readonly string[],
  readChildren: () => readonly string[][],
): boolean {
  if (state !== "D") return /T/i.test(state);
  return readChildren().some((child) =>
    /T/i.test(child[0]) &&
    (Number(child[FLAGS] ?? BEFORE_EXEC) & BEFORE_EXEC) !== 0
  );
}

/** The process group of this program. */
export function ownGroup(): number {
  const group = statusOf("self")?.[2] ??
    ps(["-o", "pgid=", "-p", `${process.pid}`]);
  return Number(group);
}

/** Whether this program is in the foreground job of the terminal. */
export function isInForeground(): boolean {
  if (windows) return true;
  const status = statusOf("self");
  if (status === undefined) {
    return ps(["-o", "stat=", "-p", `${process.pid}`]).includes("+");
  }
  const [, , group, , terminal, foreground] = status;
  // Without a terminal there are no jobs in the background.
  return terminal === "0" || group === foreground;
}

/**
 * Whether lock-cli has a terminal. A controlling terminal counts even if all three streams are
 * redirected, because its Ctrl-C and Ctrl-Z reach every process in our group.
 */
export function hasTerminal(): boolean {
  return windows ? isatty(0) : isControlled() ||
    [0, 1, 2].some((fd) => isatty(fd));
}

/** Whether Ctrl-C reaches this program. It does not after setsid(1). */
export function receivesCtrlC(): boolean {
  return (windows || isControlled()) && isInForeground();
}

/** Whether the session has a controlling terminal. Streams can be terminals without one. */
function isControlled(): boolean {
  const fd = attempt(() => openSync("/dev/tty", "r"));
  if (fd !== undefined) closeSync(fd);
  return fd !== undefined;
}
