/** The contract cases that need real time, on real servers and in memory. */
import { runCases, useStores } from "../../api/contracts/stores.ts";
import { waitContract } from "../../api/contracts/wait.ts";
import { inMemory } from "../../api/contracts/wait_worlds.ts";
import * as cases from "../../api/contracts/cases/timing.ts";

runCases(useStores(), cases);
waitContract("memory", "notified", inMemory);
