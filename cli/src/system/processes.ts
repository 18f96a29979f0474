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

import { tryOrUndefined } from "../failure.ts";
import process from "./process.ts";

export const isWindows = process.platform === "win32";
/** Whether processes can be read from `/proc`, in the format of Linux. */
const hasProc = process.platform === "linux" && existsSync("/proc/self/stat");

/**
 * The result of sending a signal. `gone` means that the process doesn't exist, and `denied` that it
 * belongs to another user.
 */
export type SignalResult = "sent" | "gone" | "denied";

/** A running process. */
export interface ProcessInfo {
  readonly pid: number;
  readonly parentPid: number;
  readonly group: number;
  /** The session, or the process group if the session is unknown. */
  readonly session: number;
  /** The start time, in no particular format. It distinguishes processes that had the same pid. */
  readonly startTime: string;
  /** The value of the environment variable named in the call of `listProcesses()`, if readable. */
  readonly marker: string | undefined;
}

/** Sends a signal, and never throws. Signal 0 only checks whether the process could be signaled. */
export function trySendSignal(
  pid: number,
  signal: NodeJS.Signals | 0,
): SignalResult {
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
 * @param variable The environment variable whose value becomes each process's `marker`. It is not
 * read for processes that are older than lock-cli.
 */
export function listProcesses(variable?: string): ProcessInfo[] {
  if (isWindows) return [];
  return hasProc
    ? listProcessesInProc(variable)
    : parsePsOutput(runPs(["-A", "-o", "pid=,ppid=,pgid=,stat=,lstart="]));
}

function listProcessesInProc(variable: string | undefined): ProcessInfo[] {
  const ownStartTime = Number(readStatFields("self")?.[START_TIME_INDEX] ?? 0);
  return listPidsInProc().flatMap((pid) => {
    const stat = readStatFields(pid);
    if (stat === undefined || hasProcessExited(stat)) return [];
    const [parentPid, group, session] = stat.slice(1, 4).map(Number);
    const startTime = stat[START_TIME_INDEX];
    const mayHaveVariable = variable !== undefined &&
      Number(startTime) >= ownStartTime;
    const marker = mayHaveVariable
      ? readProcessVariable(pid, variable)
      : undefined;
    return [{ pid, parentPid, group, session, startTime, marker }];
  });
}

function listPidsInProc(): number[] {
  return readdirSync("/proc").filter((name) => /^\d+$/.test(name)).map(Number);
}

/**
 * Records which processes exist now, and returns a function that cheaply checks whether any new
 * process is running, apart from `knownPid`. Without `/proc`, that function always returns true.
 */
export function createNewProcessDetector(): (
  knownPid: number | undefined,
) => boolean {
  if (!hasProc) return () => true;
  const oldPids = new Set(listPidsInProc());
  return (knownPid) =>
    listPidsInProc().some((pid) => !oldPids.has(pid) && pid !== knownPid);
}

/**
 * Sorts processes so that parents get a signal before their children. If a child died before its
 * parent shell, the shell would start its next command. Sorting by pid isn't enough, because pids
 * wrap around.
 */
export function sortParentsFirst(
  processes: readonly ProcessInfo[],
): ProcessInfo[] {
  const unsorted = new Map(processes.map((it) => [it.pid, it]));
  const takeWithAncestors = (pid: number): ProcessInfo[] => {
    const it = unsorted.get(pid);
    unsorted.delete(pid);
    return it === undefined ? [] : [...takeWithAncestors(it.parentPid), it];
  };
  return processes.flatMap(({ pid }) => takeWithAncestors(pid));
}

/** Whether a process that was listed is still running. */
export function isStillRunning({ pid, startTime }: ProcessInfo): boolean {
  const stat = readStatFields(pid);
  if (stat === undefined) return !hasProc && trySendSignal(pid, 0) !== "gone";
  return stat[START_TIME_INDEX] === startTime && !hasProcessExited(stat);
}

/**
 * Whether a process has exited, given its fields from `readStatFields()`. We also check the number
 * of threads, because the state describes only the main thread, and other threads may outlive it.
 */
export function hasProcessExited(stat: readonly string[]): boolean {
  return /[ZX]/.test(stat[0]) && Number(stat[THREAD_COUNT_INDEX]) <= 1;
}

/** Parses the output of ps(1), for systems without `/proc`. */
export function parsePsOutput(output: string): ProcessInfo[] {
  return output.split("\n").flatMap((line) => {
    const [pid, parentPid, group, state = "Z", ...startTime] = line.trim()
      .split(
        /\s+/,
      );
    if (state.startsWith("Z")) return [];
    return [{
      pid: Number(pid),
      parentPid: Number(parentPid),
      group: Number(group),
      session: Number(group),
      startTime: startTime.join(" "),
      marker: undefined,
    }];
  });
}

/** Reads a variable from the environment that a process was started with. */
function readProcessVariable(
  pid: number,
  variable: string,
): string | undefined {
  const variables = tryReadProcFile(pid, "environ")?.split("\0");
  const prefix = `${variable}=`;
  return variables?.find((it) => it.startsWith(prefix))?.slice(prefix.length);
}

/**
 * Reads a file of a process in `/proc`. Returns `undefined` if the process has exited or belongs to
 * another user, or if the system isn't Linux.
 */
export function tryReadProcFile(
  pid: number | "self",
  name: string,
): string | undefined {
  return tryOrUndefined(() => readFileSync(`/proc/${pid}/${name}`, "utf8"));
}

function runPs(args: readonly string[]): string {
  return spawnSync("ps", args, { encoding: "utf8" }).stdout ?? "";
}

/** The indexes of three fields in the result of `readStatFields()`. */
const FLAGS_INDEX = 6;
const THREAD_COUNT_INDEX = 17;
const START_TIME_INDEX = 19;
/** The kernel's flag `PF_FORKNOEXEC`: the process was forked, and hasn't called exec() yet. */
const BEFORE_EXEC_FLAG = 0x40;

/**
 * Reads the fields of `/proc/PID/stat` that follow the process's name. The first six are the state,
 * parent, group, session, terminal and foreground group. Returns `undefined` if the process doesn't
 * exist, or outside Linux.
 */
export function readStatFields(pid: number | "self"): string[] | undefined {
  const text = tryReadProcFile(pid, "stat");
  return text?.slice(text.lastIndexOf(")") + 2).split(" ");
}

/** Returns the name of a process's program, or of its script if the script has a `#!` line. */
export function findProgramName(pid: number): string | undefined {
  const name = tryReadProcFile(pid, "comm")?.trim();
  if (name !== undefined) return name;
  if (isWindows) return undefined;
  return basename(runPs(["-o", "comm=", "-p", `${pid}`]).trim()) || undefined;
}

/** Whether the process is suspended, for example by Ctrl-Z or SIGSTOP. */
export function isSuspended(pid: number): boolean {
  const readStat = (pid: number) =>
    readStatFields(pid) ??
      [runPs(["-o", "stat=", "-p", `${pid}`]).trim().charAt(0)];
  const readChildStats = () =>
    listProcesses().filter(({ parentPid }) => parentPid === pid)
      .map((child) => readStat(child.pid));
  return countsAsSuspended(readStat(pid), readChildStats);
}

/**
 * Whether a process is suspended, given the fields from `readStatFields()` for it and its children.
 *
 * A suspended process is normally in state T. But if the signal reaches a shell during vfork(),
 * only its child is suspended, and the shell waits for that child in state D.
 *
 * State D with a suspended child isn't proof enough. A lock-cli can briefly look the same after it
 * has suspended its command, and before it suspends itself. So we also require that the child
 * hasn't called exec() yet.
 */
export function countsAsSuspended(
  [state]: readonly string[],
  readChildStats: () => readonly string[][],
): boolean {
  if (state !== "D") return /T/i.test(state);
  return readChildStats().some((child) =>
    /T/i.test(child[0]) &&
    (Number(child[FLAGS_INDEX] ?? BEFORE_EXEC_FLAG) & BEFORE_EXEC_FLAG) !== 0
  );
}

export function readOwnProcessGroup(): number {
  const group = readStatFields("self")?.[2] ??
    runPs(["-o", "pgid=", "-p", `${process.pid}`]);
  return Number(group);
}

/** Whether lock-cli is in the foreground of its terminal. */
export function isInForeground(): boolean {
  if (isWindows) return true;
  const stat = readStatFields("self");
  if (stat === undefined) {
    return runPs(["-o", "stat=", "-p", `${process.pid}`]).includes("+");
  }
  const [, , group, , terminal, foreground] = stat;
  // A process without a terminal can't be in the background, so it counts as foreground.
  return terminal === "0" || group === foreground;
}

/**
 * Whether lock-cli has a terminal. A controlling terminal counts even if all three streams are
 * redirected, because its Ctrl-C and Ctrl-Z reach every process in our group.
 */
export function hasTerminal(): boolean {
  return isWindows ? isatty(0) : hasControllingTerminal() ||
    [0, 1, 2].some((fd) => isatty(fd));
}

/** Whether pressing Ctrl-C would send SIGINT to lock-cli. After setsid(1), it wouldn't. */
export function canReceiveCtrlC(): boolean {
  return (isWindows || hasControllingTerminal()) && isInForeground();
}

/**
 * Whether lock-cli's session has a controlling terminal. Even without one, stdin, stdout or stderr
 * can be a terminal.
 */
function hasControllingTerminal(): boolean {
  const fd = tryOrUndefined(() => openSync("/dev/tty", "r"));
  if (fd !== undefined) closeSync(fd);
  return fd !== undefined;
}
