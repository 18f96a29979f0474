/**
 * Draws docs/cli.svg from a real terminal session, for which it starts a server and some holders.
 *
 *     deno run -A tools/pictures/terminal.ts
 */
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";

import { lockCli, PROGRAM, ROOT } from "../../cli/tests/support/cli.ts";
import { openTerminal, word } from "../../cli/tests/support/terminal.ts";
import { startRedis } from "../../tests/support/redis/server.ts";

const COLUMNS = 107;
const ROWS = 24;
const LINE_HEIGHT = 19;
const CHAR_WIDTH = 8.43;
const PADDING = 16;

const folder = mkdtempSync(join(tmpdir(), "lock-picture-"));
const server = await startRedis();
const env = { REDIS_URL: server.url };
const sleep = (ms: number) => new Promise((done) => setTimeout(done, ms));
let lines: string[];
try {
  const rc = join(folder, "rc");
  const program = PROGRAM.map(word).join(" ");
  writeFileSync(
    rc,
    `PS1='$ '\nlock-cli() { ${program} "$@"; }\nbind 'set enable-bracketed-paste off'\n`,
  );
  const hold = async (key: string, label: string, then: string) => {
    const shell = `echo up; ${then}`;
    const args = ["run", "-v", key, "--label", label, "--", "sh", "-c", shell];
    const cli = lockCli(args, { env, isOpen: true });
    await cli.waitForOutput(/up|waiting/);
    return cli;
  };
  await using _ = await hold(
    "lock:deploy",
    "ci@web-3 pid 4711: deploy.sh",
    "cat",
  );
  await using _1 = await hold(
    "lock:report",
    "ci@web-1 pid 812: report.py",
    "cat",
  );
  await using _2 = await hold(
    "lock:deploy",
    "ci@web-2 pid 2290: deploy.sh",
    "cat",
  );
  await using terminal = openTerminal(`exec bash --rcfile ${rc} -i`, {
    env,
    columns: COLUMNS,
    rows: ROWS,
  });
  await terminal.shows(/^\$$/);
  await sleep(3_000);
  const enter = async (command: string, shows: RegExp) => {
    terminal.type(`${command}\n`);
    await terminal.shows(shows);
  };
  await enter("lock-cli ls", /report .*\n\$$/);
  await enter("lock-cli show lock:deploy", / {2}1 .*\n\$$/);
  await enter(
    "lock-cli run --no-wait lock:deploy -- ./deploy.sh; echo $?",
    /^75\n\$$/m,
  );
  await enter(
    "lock-cli run lock:deploy -- ./deploy.sh",
    /position 2, waiting 2s$/,
  );
  lines = terminal.lines;
} finally {
  await server.stop();
  rmSync(folder, { recursive: true, force: true });
}

const width = Math.round(COLUMNS * CHAR_WIDTH + 2 * PADDING);
const height = lines.length * LINE_HEIGHT + 2 * PADDING + 18;
const escape = (text: string) =>
  text.replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");
const rows = lines.map((line, i) => {
  const y = PADDING + 18 + (i + 1) * LINE_HEIGHT - 5;
  const kind = line.startsWith("$") ? ` class="typed"` : "";
  return `<text x="${PADDING}" y="${y}"${kind}>${escape(line)}</text>`;
});
const dots = ["#ff5f57", "#febc2e", "#28c840"].map((fill, i) =>
  `<circle cx="${PADDING + 6 + i * 20}" cy="${PADDING}" r="6" fill="${fill}"/>`
);
const svg =
  `<svg xmlns="http://www.w3.org/2000/svg" width="${width}" height="${height}" viewBox="0 0 ${width} ${height}">
<title>A terminal that lists locks, shows a queue and waits for a lock</title>
<style>
  text {
    font: 14px ui-monospace, SFMono-Regular, Menlo, Consolas, "DejaVu Sans Mono", monospace;
    fill: #d6deeb;
    white-space: pre;
  }
  .typed { fill: #9ece6a; font-weight: 600; }
</style>
<rect width="100%" height="100%" rx="10" fill="#1a1b26"/>
${dots.join("\n")}
${rows.join("\n")}
</svg>
`;
writeFileSync(join(ROOT, "docs", "cli.svg"), svg);
console.log(lines.join("\n"));
process.exit(0);
