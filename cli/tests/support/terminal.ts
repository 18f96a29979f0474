/**
 * Runs a program in a real terminal, which `script` from util-linux opens. Tests can read the
 * screen as a user would see it, and type input.
 */
import { execFileSync, spawn } from "node:child_process";

import { until } from "../../../tests/support/time/until.ts";

import { ownEnvironment, ROOT } from "./cli.ts";

/** Returns why this machine can't open a terminal, or `undefined` if it can. */
export function terminalMissing(): string | undefined {
  try {
    const version = execFileSync("script", ["--version"], { encoding: "utf8" });
    if (version.includes("util-linux")) return undefined;
  } catch {
    // `script` is missing, or isn't the one from util-linux.
  }
  return "no script(1) of util-linux on PATH";
}

/** A terminal with something running in it. */
export interface Terminal extends AsyncDisposable {
  /** The lines on the screen, without trailing spaces. */
  readonly lines: string[];
  /** All output so far, including escape sequences. */
  readonly raw: string;
  /** The exit code of the command. */
  readonly exited: Promise<number>;
  type(text: string): void;
  /** Resolves once the screen matches `pattern`. */
  shows(pattern: RegExp): Promise<void>;
}

/** Opens a terminal, and runs the shell command `command` in it. */
export function openTerminal(
  command: string,
  { env = {}, columns = 80, rows = 24 }: {
    env?: Record<string, string>;
    columns?: number;
    rows?: number;
  } = {},
): Terminal {
  const sized = `stty cols ${columns} rows ${rows}; ${command}`;
  const child = spawn("script", ["-qfec", sized, "/dev/null"], {
    cwd: ROOT,
    env: {
      ...ownEnvironment(),
      TERM: "xterm",
      SHELL: "/bin/sh",
      ...env,
    },
  });
  const screen = new Screen(rows);
  let raw = "";
  child.stdout.setEncoding("utf8").on("data", (text: string) => {
    raw += text;
    screen.write(text);
  });
  child.stdin.on("error", () => {});
  const exited = new Promise<number>((resolve) =>
    child.on("close", (code) => resolve(code ?? -1))
  );
  return {
    get lines() {
      return screen.lines;
    },
    get raw() {
      return raw;
    },
    exited,
    type: (text) => void child.stdin.write(text),
    async shows(pattern) {
      try {
        await until(
          `${pattern} on the screen`,
          () => pattern.test(screen.lines.join("\n")),
        );
      } catch (error) {
        throw new Error(`${error}\n${screen.lines.join("\n")}`);
      }
    },
    async [Symbol.asyncDispose]() {
      child.kill("SIGKILL");
      await exited;
    },
  };
}

/** Emulates the few terminal features that our programs use. */
export class Screen {
  readonly #rows: number;
  #lines: string[] = [""];
  #row = 0;
  #column = 0;
  #pending = "";

  constructor(rows: number) {
    this.#rows = rows;
  }

  get lines(): string[] {
    const lines = this.#lines.map((line) => line.trimEnd());
    while (lines.length > 0 && lines.at(-1) === "") lines.pop();
    return lines;
  }

  write(text: string): void {
    // deno-lint-ignore no-control-regex
    const token = /\x1b\[(\?)?(\d*)([A-Za-z])|\x1b[^[]|[\s\S]/uy;
    const all = this.#pending + text;
    token.lastIndex = 0;
    for (let at = 0; at < all.length; at = token.lastIndex) {
      // deno-lint-ignore no-control-regex
      if (/^\x1b(\[[\d?]*)?$/.test(all.slice(at))) {
        this.#pending = all.slice(at);
        return;
      }
      const [one, , count, action] = token.exec(all)!;
      if (action !== undefined) this.#control(action, Number(count || 1));
      else if (one === "\n") this.#feed();
      else if (one === "\r") this.#column = 0;
      else if (one === "\b") this.#column = Math.max(0, this.#column - 1);
      else if (one >= " ") this.#put(one);
    }
    this.#pending = "";
  }

  #put(character: string): void {
    const line = [...this.#lines[this.#row].padEnd(this.#column)];
    line[this.#column++] = character;
    this.#lines[this.#row] = line.join("");
  }

  #feed(): void {
    this.#row++;
    if (this.#row >= this.#lines.length) this.#lines.push("");
    if (this.#row < this.#rows) return;
    this.#lines.shift();
    this.#row--;
  }

  #control(action: string, count: number): void {
    const line = () => [...this.#lines[this.#row]].slice(0, this.#column);
    if (action === "A") this.#row = Math.max(0, this.#row - count);
    else if (action === "K") this.#lines[this.#row] = line().join("");
    else if (action === "J") {
      this.#lines[this.#row] = line().join("");
      this.#lines.length = this.#row + 1;
    }
  }
}

/** Quotes `text` as a single shell word. */
export function word(text: string): string {
  return `'${text.replaceAll("'", `'\\''`)}'`;
}
