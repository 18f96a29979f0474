/** Starts and controls a worker process of a soak. */
import type { Proxy } from "../../support/network/proxy.ts";
import { startBehindProxies } from "../servers/process.ts";
import type { Site } from "./site.ts";
import type { Order } from "./worker_process.ts";

const PROCESS = new URL("./worker_process.ts", import.meta.url);

/** The settings of a worker. */
export interface WorkerSettings {
  /** The seed for the worker's random choices. */
  readonly seed: number;
  readonly registerUrl: string;
  readonly site: Site;
}

/** A running worker, which reaches each server through its own proxy. */
export interface Worker extends AsyncDisposable {
  readonly links: readonly Proxy[];
  suspend(): void;
  resume(): void;
  /** Blocks the worker's event loop for `ms`. */
  block(ms: number): void;
  /** Tells the worker to finish its calls, and rejects if that takes longer than `limitMs`. */
  finish(limitMs: number): Promise<void>;
}

/** Starts a worker, which reports its problems to `onProblem`. */
export async function startWorker(
  { seed, registerUrl, site }: WorkerSettings,
  onProblem: (text: string) => void,
): Promise<Worker> {
  const started = await startBehindProxies(PROCESS, [seed, registerUrl], site);
  const { script, links } = started;
  const listen = async () => {
    for (;;) {
      const { text } = await script.next("problem", 2 ** 31 - 1);
      onProblem(String(text));
    }
  };
  listen().catch((error) => {
    if (!started.isKilled) onProblem(`a process ended: ${error}`);
  });
  const order = (message: Order) => script.send(message);
  return {
    links,
    suspend: () => script.kill("SIGSTOP"),
    resume: () => script.kill("SIGCONT"),
    block: (ms) => order({ do: "block", ms }),
    async finish(limitMs) {
      order({ do: "stop" });
      await script.next("stopped", limitMs);
    },
    [Symbol.asyncDispose]: started[Symbol.asyncDispose],
  };
}
