/**
 * Finds all processes of a command, and sends signals to them.
 *
 * A process can leave the command's process group (timeout(1) does), leave its session
 * (setsid(1) does), or outlive its parent. To find it anyway, lock-cli sets an environment
 * variable that every descendant inherits. On systems that hide the environment of other
 * processes, such as macOS, lock-cli has to rely on parents and process groups.
 *
 * An orphan can't be found on macOS, or if it has cleared `LOCK_JOB`, overwritten its title, ended
 * its main thread or keeps forking.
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

/** The environment variable that marks the command's processes. Each run has its own value. */
export const MARKER_VARIABLE = "LOCK_JOB";

/**
 * Generates a value for `MARKER_VARIABLE`, in the form `PID-UUID:`. It is appended to the mark of an outer
 * lock-cli, if there is one, so that the outer one can find the processes too.
 */
export function generateJobMarker(): string {
  const [outerMarker = ""] =
    /^[\w:-]+:$/.exec(process.env[MARKER_VARIABLE] ?? "") ?? [];
  return `${outerMarker}${process.pid}-${randomUUID()}:`;
}

/** The signals that a nested lock-cli forwards to its own command. */
const FORWARDED_BY_NESTED_CLI = /^SIG(INT|QUIT|TERM|HUP|USR1|USR2|TSTP)$/;

/** How many times `suspendAll()` searches for new processes. */
const MAX_FREEZE_ROUNDS = 10;

/** All processes of a command. */
export class ProcessTree {
  readonly #commandPid: number;
  readonly #leadsGroup: boolean;
  readonly #marker: string;
  /** The processes that were found last; `undefined` before the first search. */
  #lastFound: readonly ProcessInfo[] | undefined;

  /**
   * @param commandPid The pid of the command, which has just been started.
   * @param leadsGroup Whether the command leads a process group and a session.
   * @param marker The value of `MARKER_VARIABLE` in the command's environment.
   */
  constructor(commandPid: number, leadsGroup: boolean, marker: string) {
    this.#commandPid = commandPid;
    this.#leadsGroup = leadsGroup;
    this.#marker = marker;
  }

  /**
   * Sends a signal to all processes.
   *
   * @param hasReceived Whether a process has already received the signal, and is skipped.
   * @returns `denied` if all processes belong to other users.
   */
  searchAndSignal(
    signal: NodeJS.Signals,
    hasReceived: (it: ProcessInfo) => boolean = () => false,
  ): SignalResult {
    // The lease may expire while we list processes, so the known ones are stopped first. If we
    // killed them now, we could no longer find their children through them.
    if (signal === "SIGKILL") this.signalLastFound("SIGSTOP");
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
    // The rounds are limited, because other users' processes keep running and may keep forking.
    for (let round = 0; round < MAX_FREEZE_ROUNDS; round++) {
      const newProcesses = this.searchProcesses().filter(({ pid }) =>
        !stopped.has(pid)
      );
      if (newProcesses.length === 0) return;
      this.#signalEach("SIGSTOP", newProcesses);
      for (const { pid } of newProcesses) stopped.add(pid);
    }
  }

  /** Whether a process belongs to the command of a nested lock-cli that is still in `processes`. */
  #isUnderNestedCli(
    { marker }: ProcessInfo,
    processes: readonly ProcessInfo[],
  ): boolean {
    if (marker === undefined) return false;
    // A nested lock-cli starts a new mark if its environment was cleared, for example by sudo.
    if (!marker.startsWith(this.#marker)) return true;
    const nestedPids = this.#parseNestedCliPids(marker);
    return processes.some(({ pid }) => nestedPids.includes(pid));
  }

  /** Finds the nested lock-cli processes that are running a command. */
  searchForNestedClis(): ProcessInfo[] {
    const processes = this.searchProcesses();
    const nestedPids = processes.flatMap(({ marker }) =>
      this.#parseNestedCliPids(marker)
    );
    return processes.filter(({ pid }) => nestedPids.includes(pid));
  }

  /** The pids of the nested lock-cli processes that have appended to our mark. */
  #parseNestedCliPids(marker = ""): number[] {
    if (!marker.startsWith(this.#marker)) return [];
    return marker.slice(this.#marker.length).split(":").map((it) =>
      parseInt(it)
    );
  }

  /** Sends a signal to the processes from the last search. Signal 0 only checks that they exist. */
  signalLastFound(signal: NodeJS.Signals | 0): SignalResult {
    return this.#signalEach(
      signal,
      (this.#lastFound ?? []).filter(isStillRunning),
    );
  }

  /** Checks for remaining processes. Returns `denied` if they all belong to other users. */
  probeWithSignalZero(): SignalResult {
    if (this.signalLastFound(0) === "sent") return "sent";
    this.searchProcesses();
    return this.signalLastFound(0);
  }

  #signalEach(
    signal: NodeJS.Signals | 0,
    processes: readonly ProcessInfo[],
  ): SignalResult {
    // The whole group gets one signal, so that no member can fork between two signals.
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

  /** Searches for all processes of the command that are still running. */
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
    // The command may share our group, which `readOwnProcessGroup()` reports as 0 if it can't be listed.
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
