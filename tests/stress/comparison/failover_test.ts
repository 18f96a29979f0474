/** Our column of the fault comparison where another server takes over. */
import { failover } from "./scenarios/failover.ts";
import { runAll, surviveOnPostgres, survives } from "./as_tests.ts";
import { isFull } from "../../support/test.ts";

// With a synchronous standby, no lock is lost.
const [killed] = failover;
runAll("the comparison of failovers", [
  ...failover.map(survives),
  ...surviveOnPostgres(isFull ? failover : [killed]),
]);
