/**
 * Gives the examples srvx from the tests' packages, under Bun and Node. `tsconfig.json` points here,
 * because a path can't choose a package's entry point by the runtime.
 */
export const { serve } = await import(
  "Bun" in globalThis ? "srvx/bun" : "srvx/node"
);
