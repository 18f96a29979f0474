/**
 * Finds all processes of a command, and sends signals to them.
 *
 * A process can leave the command's process group (timeout(1) does), leave its session (setsid(1)
 * does), or outlive its parent. To find it anyway, lock-cli puts a unique "job marker" in the
 * environment variable `LOCK_JOB`, which every descendant inherits. On systems that hide the
 * environment of other processes, such as macOS, lock-cli has to rely on parents and process
 * groups.
 *
 * A process whose parent has exited may be impossible to find. That happens on macOS, or if the
 * process has cleared `LOCK_JOB`, has overwritten its title, has ended its main thread, or keeps
 * forking.
 */
import { randomUUID } from "node:crypto";

import process from "../system/process.ts";
import {
  isStillRunning,
  listProcesses,
  type ProcessInfo,
  type SignalResult,
  sortParentsFirst,
  trySendSignal,
} from "../system/processes.ts";

/**
 * The environment variable that identifies the command's processes. Each lock-cli process gives it
 * a unique value.
 */
export const MARKER_VARIABLE = "LOCK_JOB";

/**
 * Generates the value of `LOCK_JOB` for the command, in the form `PID-UUID:`. If another lock-cli
 * has started this one, the new value is appended to that of the outer lock-cli, so that both can
 * find the command's processes.
 */
export function generateJobMarker(): string {
  const [outerMarker = ""] =
    /^[\w:-]+:$/.exec(process.env[MARKER_VARIABLE] ?? "") ?? [];
  return `${outerMarker}${process.pid}-${randomUUID()}:`;
}

/**
 * If the command has started another lock-cli, that one forwards these signals to its own command.
 * We don't send them to that inner command, or its processes would get each signal twice.
 */
const FORWARDED_BY_NESTED_CLI = /^SIG(INT|QUIT|TERM|HUP|USR1|USR2|TSTP)$/;

/** How many times `suspendAll()` searches for new processes. */
const MAX_SUSPEND_ROUNDS = 10;

/** The command's process and its descendants. */
export class ProcessTree {
  readonly #commandPid: number;
  readonly #leadsGroup: boolean;
  readonly #marker: string;
  /** The processes that the last search found, or `undefined` before the first search. */
  #lastFound: readonly ProcessInfo[] | undefined;

  /**
   * @param commandPid The pid of the command, which has just been started.
   * @param leadsGroup Whether the command leads a process group and a session.
   * @param marker The value of `LOCK_JOB` in the command's environment.
   */
  constructor(commandPid: number, leadsGroup: boolean, marker: string) {
    this.#commandPid = commandPid;
    this.#leadsGroup = leadsGroup;
    this.#marker = marker;
  }

  /**
   * Searches for the command's processes, and sends them a signal.
   *
   * @param hasReceived Returns true for a process to skip, because it already has the signal.
   * @returns `denied` if all processes belong to other users.
   */
  searchAndSignal(
    signal: NodeJS.Signals,
    hasReceived: (it: ProcessInfo) => boolean = () => false,
  ): SignalResult {
    // The search takes time, during which the lease may expire. So before a SIGKILL, we suspend the
    // processes that we already know. We can't kill them yet, because the search finds children
    // through their parents.
    if (signal === "SIGKILL") this.signalKnownProcesses("SIGSTOP");
    const processes = this.searchProcesses();
    const isLeftToNestedCli = (it: ProcessInfo) =>
      FORWARDED_BY_NESTED_CLI.test(signal) &&
      this.#isUnderNestedCli(it, processes);
    return this.#signalEach(
      signal,
      processes.filter((it) => !hasReceived(it) && !isLeftToNestedCli(it)),
    );
  }

  /** Sends SIGSTOP to all processes, including any that they start in the meantime. */
  suspendAll(): void {
    const stopped = new Set<number>();
    // Limit the rounds, because we can't suspend other users' processes, which may keep forking.
    for (let round = 0; round < MAX_SUSPEND_ROUNDS; round++) {
      const newProcesses = this.searchProcesses().filter(({ pid }) =>
        !stopped.has(pid)
      );
      if (newProcesses.length === 0) return;
      this.#signalEach("SIGSTOP", newProcesses);
      for (const { pid } of newProcesses) stopped.add(pid);
    }
  }

  /**
   * Whether a process was started through another lock-cli that runs inside our command, and that
   * is still among `processes`.
   */
  #isUnderNestedCli(
    { marker }: ProcessInfo,
    processes: readonly ProcessInfo[],
  ): boolean {
    if (marker === undefined) return false;
    // A `LOCK_JOB` that doesn't start with our value also comes from a nested lock-cli. That
    // lock-cli couldn't append to our value, because something such as sudo had cleared its
    // environment.
    if (!marker.startsWith(this.#marker)) return true;
    const nestedPids = this.#parseNestedCliPids(marker);
    return processes.some(({ pid }) => nestedPids.includes(pid));
  }

  /**
   * Finds the lock-cli processes that our command has started, and that run commands of their own.
   */
  searchForNestedClis(): ProcessInfo[] {
    const processes = this.searchProcesses();
    const nestedPids = processes.flatMap(({ marker }) =>
      this.#parseNestedCliPids(marker)
    );
    return processes.filter(({ pid }) => nestedPids.includes(pid));
  }

  /**
   * Reads the pids of nested lock-cli processes from a value of `LOCK_JOB`. Each of them has
   * appended `PID-UUID:` to our own value.
   */
  #parseNestedCliPids(marker = ""): number[] {
    if (!marker.startsWith(this.#marker)) return [];
    return marker.slice(this.#marker.length).split(":").map((it) =>
      parseInt(it)
    );
  }

  /** Sends a signal to the processes from the last search. Signal 0 only checks that they exist. */
  signalKnownProcesses(signal: NodeJS.Signals | 0): SignalResult {
    return this.#signalEach(
      signal,
      (this.#lastFound ?? []).filter(isStillRunning),
    );
  }

  /**
   * Checks whether any process of the command is still running. Returns `sent` if one is, `denied`
   * if they all belong to other users, and `gone` if none is left.
   */
  probeWithSignalZero(): SignalResult {
    if (this.signalKnownProcesses(0) === "sent") return "sent";
    this.searchProcesses();
    return this.signalKnownProcesses(0);
  }

  #signalEach(
    signal: NodeJS.Signals | 0,
    processes: readonly ProcessInfo[],
  ): SignalResult {
    // Signal the command's process group as a whole. If we signaled its processes one at a time,
    // one of them could fork in between, and the child would miss the signal.
    const isInGroup = ({ group }: ProcessInfo) =>
      this.#leadsGroup && group === this.#commandPid;
    const targets = [
      ...processes.some(isInGroup) ? [-this.#commandPid] : [],
      ...processes.filter((it) => !isInGroup(it)).map(({ pid }) => pid),
    ];
    const results = targets.map((id) => trySendSignal(id, signal));
    if (results.includes("sent")) return "sent";
    return results.includes("denied") ? "denied" : "gone";
  }

  /**
   * Searches for the command's running processes, and remembers them for `signalKnownProcesses()`.
   */
  searchProcesses(): readonly ProcessInfo[] {
    const processes = listProcesses(MARKER_VARIABLE);
    // If processes can't be listed, for example on Windows, only the command itself is known.
    if (processes.length === 0) {
      return this.#lastFound = [this.#commandProcess].filter(isStillRunning);
    }
    const members = new Map(
      processes.filter((it) => this.#belongsToCommand(it)).map((
        it,
      ) => [it.pid, it]),
    );
    let size;
    do {
      size = members.size;
      for (const it of processes) {
        if (members.has(it.parentPid)) members.set(it.pid, it);
      }
    } while (members.size > size);
    return this.#lastFound = sortParentsFirst([...members.values()]);
  }

  get #commandProcess(): ProcessInfo {
    const pid = this.#commandPid;
    // If the command doesn't lead a process group, it is in lock-cli's group, so `group` must equal
    // `readOwnProcessGroup()`. This getter is only used if processes can't be listed, and that
    // function then returns 0.
    const group = this.#leadsGroup ? pid : 0;
    return {
      pid,
      parentPid: 0,
      group,
      session: group,
      startTime: "",
      marker: undefined,
    };
  }

  #belongsToCommand(
    { pid, group, session, startTime, marker }: ProcessInfo,
  ): boolean {
    const commandPid = this.#commandPid;
    if (marker?.startsWith(this.#marker)) return true;
    if (this.#leadsGroup && (group === commandPid || session === commandPid)) {
      return true;
    }
    if (this.#lastFound === undefined) return pid === commandPid;
    return this.#lastFound.some((it) =>
      it.pid === pid && it.startTime === startTime
    );
  }
}
