// The helpers of the tests import this package, which has no types. Unlike Deno, tsc must be told.
declare module "redis3";
