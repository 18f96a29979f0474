/** Suspends the processes of a server, in such a way that none stays suspended after the tests. */
import { type ChildProcess, spawn } from "node:child_process";
import process from "node:process";

/** Waits until its stdin closes, which happens however this process ends, and resumes its arguments. */
const WATCHDOG = 'read -r line; kill -s CONT "$@"';

/** The processes of one server that are suspended. */
export class Suspension {
  #pids: number[] = [];
  #watchdogs: ChildProcess[] = [];

  /** Sends SIGSTOP to each of `pids`. */
  add(pids: readonly number[]): void {
    // In a session of its own, the watchdog survives Ctrl-C and a SIGKILL for our process group.
    const watchdog = spawn("/bin/sh", [
      "-c",
      WATCHDOG,
      "sh",
      ...pids.map(String),
    ], {
      detached: true,
      stdio: ["pipe", "ignore", "ignore"],
    });
    watchdog.unref();
    this.#watchdogs.push(watchdog);
    for (const pid of pids) {
      process.kill(pid, "SIGSTOP");
      this.#pids.push(pid);
    }
  }

  /** Resumes all processes, the last one first. It throws if one of them stays suspended. */
  resume(): void {
    for (const pid of [...this.#pids].reverse()) {
      try {
        process.kill(pid, "SIGCONT");
      } catch (cause) {
        if ((cause as NodeJS.ErrnoException).code === "ESRCH") continue;
        throw new Error(`Cannot resume the server's process ${pid}`, { cause });
      }
    }
    this.#pids = [];
    for (const watchdog of this.#watchdogs.splice(0)) watchdog.kill("SIGKILL");
  }
}
