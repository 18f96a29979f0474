/**
 * Measures the size of the minified library, and the time that importing it adds to the start
 * of a process.
 */
import { spawnSync } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

import { runtime, typescriptArgs } from "../../tests/support/process.ts";
import {
  type Cell,
  inRounds,
  type Quartiles,
  quartiles,
  type Report,
  type Settings,
} from "./harness.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const MOD = new URL("../../mod.ts", import.meta.url);

export async function size({ quick }: Settings): Promise<Report> {
  const { code, packages } = await bundle();
  const gzipped = gzipSync(code, { level: 9 }).length;
  const dir = mkdtempSync(join(tmpdir(), "lock-bench-"));
  try {
    const file = (name: string, text: string | Uint8Array) => {
      writeFileSync(join(dir, name), text);
      return join(dir, name);
    };
    const empty = file("empty.mjs", "");
    const source = file("source.mjs", `import ${JSON.stringify(MOD.href)};`);
    const bundled = file("bundled.mjs", code);
    const rounds = quick ? 3 : 11;
    const rows: Record<string, Cell>[] = [
      { what: "minified, bytes", value: code.length },
      { what: "minified and gzipped, bytes", value: gzipped },
      { what: "packages imported", value: packages },
      {
        what: "import of mod.ts, extra ms",
        value: await startMs(empty, source, rounds, true),
      },
      {
        what: "import of the minified file, extra ms",
        value: await startMs(empty, bundled, rounds, false),
      },
    ];
    const title = `Size and import time: median (quartiles) of ${rounds} ` +
      "new processes";
    return { name: "size", title, rows };
  } finally {
    rmSync(dir, { recursive: true });
  }
}

interface Esbuild {
  build(options: object): Promise<{
    outputFiles: { contents: Uint8Array }[];
    metafile: {
      inputs: Record<string, unknown>;
      outputs: Record<string, { imports: { path: string }[] }>;
    };
  }>;
  stop(): Promise<void>;
}

/** Bundles `file`, which is mod.ts by default. Throws if it imports any package. */
export async function bundle(
  { minify = true, file = MOD } = {},
): Promise<{ code: Uint8Array; packages: number }> {
  // The name is in a variable for the reason given in packages.ts.
  const name = "esbuild";
  const { build, stop }: Esbuild = await import(name);
  const { outputFiles, metafile } = await build({
    absWorkingDir: ROOT,
    entryPoints: [fileURLToPath(file)],
    bundle: true,
    minify,
    format: "esm",
    target: "es2022",
    // An external package shows up as an import of the output, where we can detect it.
    packages: "external",
    metafile: true,
    write: false,
  });
  await stop();
  const outside = Object.values(metafile.outputs)
    .flatMap(({ imports }) => imports.map(({ path }) => path));
  const foreign = Object.keys(metafile.inputs)
    .filter((path) => path !== "mod.ts" && !path.startsWith("src/"));
  const packages = new Set([...outside, ...foreign]);
  if (packages.size > 0) {
    throw new Error(`mod.ts imports ${[...packages].join(", ")}`);
  }
  return { code: outputFiles[0].contents, packages: packages.size };
}

/** Returns how much longer a process takes to run `file` than to run `empty`. */
async function startMs(
  empty: string,
  file: string,
  rounds: number,
  typescript: boolean,
): Promise<Quartiles> {
  const durations = new Map<string, number[]>([[empty, []], [file, []]]);
  await inRounds([empty, file], rounds, (path) => {
    const ms = processMs(path, typescript);
    durations.get(path)!.push(ms);
    return Promise.resolve(ms);
  });
  // The first run of each file was the warm-up.
  const [withoutImport, withImport] = [empty, file].map((path) =>
    durations.get(path)!.slice(1)
  );
  return quartiles(withImport.map((ms, round) => ms - withoutImport[round]));
}

function processMs(file: string, typescript: boolean): number {
  const args = {
    deno: ["run", "--no-config", "--no-lock", "--quiet"],
    bun: ["run"],
    // Node 20 needs a loader for TypeScript.
    node: typescript ? typescriptArgs() : [],
  }[runtime];
  const startedAt = performance.now();
  const { status, stderr } = spawnSync(process.execPath, [...args, file], {
    cwd: ROOT,
    encoding: "utf8",
  });
  const ms = performance.now() - startedAt;
  if (status !== 0) throw new Error(`${file} exited with ${status}: ${stderr}`);
  return ms;
}
