/** Tests that this library passes the failover scenarios of the fault comparison. */
import { failover } from "./scenarios/failover.ts";
import { runAll, surviveOnPostgres, survives } from "./as_tests.ts";
import { isFull } from "../../support/test.ts";

// With a synchronous standby, no lock is lost.
const [killed] = failover;
runAll("the comparison of failovers", [
  ...failover.map(survives),
  ...surviveOnPostgres(isFull ? failover : [killed]),
]);
