/** Lets Bun load the examples, whose tsconfig.json it ignores in favor of the project's. */
import { readFileSync } from "node:fs";

interface Bun {
  Transpiler: new (options: object) => { transformSync(code: string): string };
  plugin(plugin: { name: string; setup(build: Build): void }): void;
}

interface Build {
  onLoad(
    which: { filter: RegExp },
    load: (file: { path: string }) => object,
  ): void;
}

/** Under Bun, compiles the examples that load from now on with the decorators that NestJS needs. */
export function enableDecorators(): void {
  const bun = (globalThis as { Bun?: Bun }).Bun;
  if (bun === undefined) return;
  const tsconfig = { compilerOptions: { experimentalDecorators: true } };
  const transpiler = new bun.Transpiler({
    loader: "ts",
    target: "bun",
    tsconfig,
  });
  bun.plugin({
    name: "experimental decorators",
    setup(build) {
      build.onLoad(
        { filter: /nest[\\/]examples[\\/]\w+\.ts$/ },
        ({ path }) => ({
          contents: transpiler.transformSync(readFileSync(path, "utf8")),
          loader: "js",
        }),
      );
    },
  });
}
