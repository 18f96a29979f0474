/** Starts a process that reaches each server through its own proxy, so that faults can hit it alone. */
import { type Proxy, startProxy } from "../../support/network/proxy.ts";
import { type Script, spawnScript } from "../../support/processes/process.ts";
import type { Protocol } from "./clients.ts";

/** How long a process may take to start on a busy machine. */
const START_MS = 120_000;

/** A running process. Disposing of it kills it, and stops its proxies. */
export interface ProxiedProcess extends AsyncDisposable {
  readonly script: Script;
  readonly links: readonly Proxy[];
  /** Whether it was killed on purpose. */
  readonly isKilled: boolean;
  kill(): Promise<void>;
}

/** Starts `program` with `args` and the URL of each proxy, and waits until it is ready. */
export async function startBehindProxies(
  program: URL,
  args: readonly (string | number)[],
  { protocol, ports }: { protocol: Protocol; ports: readonly number[] },
): Promise<ProxiedProcess> {
  const links = await Promise.all(ports.map((port) => startProxy(port)));
  const urls = links.map(({ host, port }) => `${protocol}://${host}:${port}`);
  const script = spawnScript(program, [...args, ...urls]);
  await script.next("ready", START_MS);
  const started = {
    script,
    links,
    isKilled: false,
    async kill() {
      started.isKilled = true;
      script.kill();
      await script.exited;
    },
    async [Symbol.asyncDispose]() {
      await started.kill();
      await Promise.all(links.map((link) => link.stop()));
    },
  };
  return started;
}
