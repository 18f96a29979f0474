/** Starts the programs in `examples/`, and talks to them. */
import { type Script, spawnScript } from "../support/processes/process.ts";
import { until } from "../support/time/until.ts";

/** Starts an example. If it serves HTTP, it listens on a free port. */
export function startExample(
  program: string,
  env: Record<string, string>,
  args: string[] = [],
): Script {
  const file = new URL(`../../examples/${program}`, import.meta.url);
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
