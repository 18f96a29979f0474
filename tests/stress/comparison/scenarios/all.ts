/** All scenarios. The table keeps this order, but starts with those on which the libraries differ. */
import type { Scenario } from "../scenario.ts";
import { connection } from "./connection.ts";
import { failover } from "./failover.ts";
import { process } from "./process.ts";
import { server } from "./server.ts";

export const scenarios: readonly Scenario[] = [
  ...process,
  ...connection,
  ...server,
  ...failover,
];
