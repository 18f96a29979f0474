/** A process that takes the lock, as the scenario controls and observes it. */
import { type Script, spawnScript } from "../../support/process.ts";
import { type Proxy, startProxy } from "../../support/proxy.ts";
import type { Order } from "./client_process.ts";
import type { Protocol } from "./libraries/clients.ts";

const PROCESS = new URL("./client_process.ts", import.meta.url);

/** How a client asks for the lock. */
export interface AcquireOptions {
  /** How long to wait for it, in milliseconds. Default: 20,000. */
  readonly waitMs?: number;
  /** Whether to write without checking the lock. Default: `false`. */
  readonly isUnchecked?: boolean;
}

/** What became of a request; times are in ms on the register's clock. */
export interface Outcome {
  /** When the client first acted as the holder. */
  enteredAt?: number;
  /** When it last did. */
  leftAt?: number;
  /** Whether it left as the library said that the lock was lost. */
  isLost?: boolean;
  /** When the library's call had settled, and its error. */
  doneAt?: number;
  error?: string;
  /** Whether its process ended by itself. */
  hasCrashed?: boolean;
}

/** One process, with a network link of its own to each server. */
export interface Client extends AsyncDisposable {
  readonly links: readonly Proxy[];
  readonly outcome: Readonly<Outcome>;
  /** Asks for the lock; resolves once the client has it, or has failed. */
  acquire(options?: AcquireOptions): Promise<void>;
  /** Stops working and releases; resolves once the library's call has settled. */
  release(): Promise<void>;
  /** Cancels the wait. */
  cancel(): void;
  /** Suspends the process, and resumes it. */
  suspend(): void;
  resume(): void;
  /** Kills the process. */
  kill(): Promise<void>;
  /** Blocks its event loop for so long. */
  block(ms: number): void;
  /** Sets its wall clock forward, or back. */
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

/** How long a process may take to start, on a machine that is busy. */
export const START_MS = 120_000;
/** How much longer than it should a call may take, before it counts as hung. */
const GRACE_MS = 10_000;

/** Starts a client. */
export async function startClient(settings: ClientSettings): Promise<Client> {
  const { library, key, leaseMs, registerUrl, protocol, ports } = settings;
  const links = await Promise.all(ports.map((port) => startProxy(port)));
  const urls = links.map(({ host, port }) => `${protocol}://${host}:${port}`);
  const script = spawnScript(PROCESS, [library, registerUrl, ...urls]);
  await script.next("ready", START_MS);
  const order = (message: Order) => script.send(message);
  let outcome: Outcome = {};
  let isKilled = false;
  let settled: Promise<void> = Promise.resolve();

  async function stop(): Promise<void> {
    isKilled = true;
    script.kill();
    await script.exited;
  }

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
          if (isKilled) return;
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
    kill: stop,
    block: (ms) => order({ do: "block", ms }),
    setClock: (ms) => order({ do: "setClock", ms }),
    async [Symbol.asyncDispose]() {
      await stop();
      await Promise.all(links.map((link) => link.stop()));
    },
  };
}

/** Notes what the process reports until the library's call has settled. */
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

/** The line of a crashed process that names the error. */
function reasonOf(error: unknown): string {
  const [first, ...output] = String(error).split("\n");
  return output.find((line) => /^\w*Error: /.test(line)) ?? first;
}

/** Resolves after so many milliseconds. */
export function sleep(ms: number): Promise<void> {
  return new Promise((done) => setTimeout(done, ms));
}

/** Resolves with `promise`, or after so many milliseconds without it. */
async function atMost(ms: number, promise: Promise<void>): Promise<void> {
  let timer: ReturnType<typeof setTimeout>;
  const limit = new Promise<void>((done) => timer = setTimeout(done, ms));
  await Promise.race([promise, limit]).finally(() => clearTimeout(timer));
}
