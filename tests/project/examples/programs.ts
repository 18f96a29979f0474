/** Starts the programs in `examples/`, and talks to them. */
import { connect } from "node:net";

import { type Script, spawnScript } from "../../support/processes/process.ts";
import { until } from "../../support/time/until.ts";

/** Starts an example. If it serves HTTP, it listens on a free port. */
export function startExample(
  program: string,
  env: Record<string, string>,
  args: string[] = [],
): Script {
  const file = new URL(`../../../examples/${program}`, import.meta.url);
  // srvx doesn't print its address if TEST is set.
  return spawnScript(file, args, {
    PORT: "0",
    HOST: "127.0.0.1",
    TEST: "",
    ...env,
  });
}

/** Returns the combined output of the programs. */
export const printed = (scripts: readonly Script[]) =>
  scripts.map(({ stderr }) => stderr).join("");

export const count = (text: string, pattern: RegExp) =>
  text.match(pattern)?.length ?? 0;

/** Waits until one of `scripts` has printed `text`, and returns that script. */
export async function whoPrints(
  scripts: readonly Script[],
  text: string,
): Promise<Script> {
  const find = () => scripts.find(({ stderr }) => stderr.includes(text));
  await until(`"${text}"`, find);
  return find()!;
}

/** Waits until a program serves HTTP, and returns its address. */
export async function addressOf(script: Script): Promise<string> {
  await whoPrints([script], "Listening");
  const [, port] = /Listening.*:(\d+)/.exec(script.stderr)!;
  return `http://127.0.0.1:${port}`;
}

export async function request(url: string, init: RequestInit = {}) {
  const headers = { connection: "close", ...init.headers };
  const response = await fetch(url, { ...init, headers });
  return { status: response.status, text: await response.text() };
}

/** Sends a POST request, and closes its connection as soon as `hasStarted` resolves. */
export async function abandonRequest(
  url: string,
  hasStarted: () => Promise<unknown>,
): Promise<void> {
  const { port, hostname, host, pathname } = new URL(url);
  const socket = connect(Number(port), hostname);
  socket.write(
    `POST ${pathname} HTTP/1.1\r\nHost: ${host}\r\nContent-Length: 0\r\n\r\n`,
  );
  await hasStarted().finally(() => socket.destroy());
}

/** Waits until the server at `url` accepts no new connection. */
export function untilClosed(url: string): Promise<void> {
  const { port, hostname } = new URL(url);
  const isRefused = () =>
    new Promise<boolean>((resolve) => {
      const socket = connect(Number(port), hostname, () => {
        socket.destroy();
        resolve(false);
      }).on("error", () => resolve(true));
    });
  return until("the server is closed", isRefused);
}
