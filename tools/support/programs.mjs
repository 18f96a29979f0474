// @ts-check
/** Runs other programs for the tools, and collects their output. */
import { spawn } from "node:child_process";
import process from "node:process";
import { fileURLToPath } from "node:url";

/**
 * @typedef {object} RunOptions
 * @property {NodeJS.ProcessEnv} [env]
 * @property {string} [cwd] Default: `ROOT`.
 * @property {number} [limitMs] Kills the command and its children after this time, or when we exit.
 */

/** The root of the project. */
export const ROOT = fileURLToPath(new URL("../../", import.meta.url));

const isWindows = process.platform === "win32";

/**
 * Runs a command, and throws with its output if it fails.
 *
 * @param {string} command
 * @param {string[]} args
 * @param {RunOptions} [options]
 */
export async function run(command, args, options) {
  const { code, output } = await capture(command, args, options);
  if (code === 0) return;
  const line = [command, ...args].join(" ");
  throw new Error(`${line} exited with code ${code}:\n${output}`);
}

/**
 * Runs a command, and returns its exit code, its stdout, and as `output` both stdout and stderr in
 * the order in which they arrived.
 *
 * @param {string} command
 * @param {string[]} args
 * @param {RunOptions} [options]
 * @returns {Promise<{ code: number, stdout: string, output: string }>}
 */
export function capture(
  command,
  args,
  { env = process.env, cwd = ROOT, limitMs } = {},
) {
  return new Promise((resolve) => {
    const child = spawn(command, args, {
      cwd,
      env,
      stdio: ["ignore", "pipe", "pipe"],
      // With its own process group, a command that times out is killed along with its children.
      detached: limitMs !== undefined && !isWindows,
    });
    let output = "";
    let stdout = "";
    const limit = limitMs && setTimeout(() => {
      output +=
        `\nThe command was killed, because it ran for more than ${limitMs} ms\n`;
      kill(child);
    }, limitMs);
    if (limitMs !== undefined) detachedChildren.add(child);
    for (const stream of [child.stdout, child.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => output += text);
    }
    child.stdout.on("data", (text) => stdout += text);
    /** @param {number} code */
    const done = (code) => {
      clearTimeout(limit);
      detachedChildren.delete(child);
      resolve({ code, stdout, output });
    };
    child.on("error", (error) => {
      output += `${error.message}\n`;
      done(1);
    });
    child.on("close", (code) => done(code ?? 1));
  });
}

// A child with its own process group doesn't get the terminal's Ctrl-C, so we kill it on exit.
/** @type {Set<import("node:child_process").ChildProcess>} */
const detachedChildren = new Set();
process.on("exit", () => detachedChildren.forEach(kill));
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(name, () => process.exit(1));
}

/** @param {import("node:child_process").ChildProcess} child */
function kill(child) {
  try {
    if (isWindows) child.kill();
    else if (child.pid) process.kill(-child.pid, "SIGKILL");
  } catch {
    // It has already exited.
  }
}

/**
 * Says what is being installed, because that can take a while.
 *
 * @param {string} what
 * @param {string} installer
 */
export function announce(what, installer) {
  process.stderr.write(`Installing ${what} with ${installer}\n`);
}
