/** Starts a client process, and lets a scenario control and observe it. */
import type { Proxy } from "../../support/network/proxy.ts";
import type { Script } from "../../support/processes/process.ts";
import type { Protocol } from "../servers/clients.ts";
import { startBehindProxies } from "../servers/process.ts";
import type { Order } from "./client_process.ts";

const PROCESS = new URL("./client_process.ts", import.meta.url);

/** The options of a client's call to acquire the lock. */
export interface AcquireOptions {
  /** How long to wait for the lock, in milliseconds. Default: 20,000. */
  readonly waitMs?: number;
  /** Whether to write without checking the lock. Default: `false`. */
  readonly isUnchecked?: boolean;
}

/** The outcome of a call. Times are in ms on the register's clock. */
export interface Outcome {
  /** When the client started to work under the lock. */
  enteredAt?: number;
  /** When the client stopped working. */
  leftAt?: number;
  /** Whether the library reported the lock as lost before the client stopped working. */
  isLost?: boolean;
  /** When the library's call settled, and its error if it rejected. */
  doneAt?: number;
  error?: string;
  /** Whether the process exited unexpectedly. */
  hasCrashed?: boolean;
}

/** A client process, which reaches each server through its own proxy. */
export interface Client extends AsyncDisposable {
  readonly links: readonly Proxy[];
  readonly outcome: Readonly<Outcome>;
  /** Requests the lock, and resolves when the client has acquired it or has failed to. */
  acquire(options?: AcquireOptions): Promise<void>;
  /** Stops working and releases the lock. Resolves when the library's call has settled. */
  release(): Promise<void>;
  /** Cancels the wait. */
  cancel(): void;
  /** Suspends the process until `resume()` is called. */
  suspend(): void;
  resume(): void;
  /** Kills the process. */
  kill(): Promise<void>;
  /** Blocks the process's event loop for `ms`. */
  block(ms: number): void;
  /** Sets the process's wall clock forward by `ms`, or back if `ms` is negative. */
  setClock(ms: number): void;
}

/** What all clients of a scenario have in common. */
export interface ClientSettings {
  readonly library: string;
  readonly key: string;
  readonly leaseMs: number;
  readonly registerUrl: string;
  readonly protocol: Protocol;
  readonly ports: readonly number[];
}

/** How long a call may be overdue before it counts as hung. */
const GRACE_MS = 10_000;

/** Starts a client. */
export async function startClient(settings: ClientSettings): Promise<Client> {
  const { library, key, leaseMs, registerUrl } = settings;
  const started = await startBehindProxies(
    PROCESS,
    [library, registerUrl],
    settings,
  );
  const { script, links } = started;
  const order = (message: Order) => script.send(message);
  let outcome: Outcome = {};
  let settled: Promise<void> = Promise.resolve();

  return {
    links,
    get outcome() {
      return outcome;
    },
    acquire({ waitMs = 20_000, isUnchecked = false } = {}) {
      const current: Outcome = outcome = {};
      const hold = crypto.randomUUID();
      order({ do: "acquire", hold, key, leaseMs, waitMs, isUnchecked });
      const entered = new Promise<void>((enter) => {
        settled = observe(script, current, enter).catch((error) => {
          if (started.isKilled) return;
          current.hasCrashed = true;
          current.error = reasonOf(error);
        }).finally(enter);
      });
      return atMost(waitMs + GRACE_MS, entered);
    },
    async release() {
      order({ do: "release" });
      await atMost(GRACE_MS, settled);
    },
    cancel: () => order({ do: "cancel" }),
    suspend: () => script.kill("SIGSTOP"),
    resume: () => script.kill("SIGCONT"),
    kill: started.kill,
    block: (ms) => order({ do: "block", ms }),
    setClock: (ms) => order({ do: "setClock", ms }),
    [Symbol.asyncDispose]: started[Symbol.asyncDispose],
  };
}

/** Records the process's reports in `outcome`, until the library's call has settled. */
async function observe(
  script: Script,
  outcome: Outcome,
  entered: () => void,
): Promise<void> {
  while (outcome.doneAt === undefined) {
    const { type, at, isLost, error } = await script.next(undefined, 120_000);
    if (type === "entered") {
      outcome.enteredAt = Number(at);
      entered();
    } else if (type === "left") {
      outcome.leftAt = Number(at);
      outcome.isLost = isLost === true;
    } else if (type === "done") {
      outcome.doneAt = Number(at);
      if (error !== undefined) outcome.error = String(error);
    }
  }
}

/** Returns the line that names the error in the output of a crashed process. */
function reasonOf(error: unknown): string {
  const [first, ...output] = String(error).split("\n");
  return output.find((line) => /^\w*Error: /.test(line)) ?? first;
}

/** Waits for `promise`, but for no longer than `ms`. */
async function atMost(ms: number, promise: Promise<void>): Promise<void> {
  let timer: ReturnType<typeof setTimeout>;
  const limit = new Promise<void>((done) => timer = setTimeout(done, ms));
  await Promise.race([promise, limit]).finally(() => clearTimeout(timer));
}
