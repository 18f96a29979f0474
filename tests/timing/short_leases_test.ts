/** The contract cases that need real time, on real servers and in memory. */
import { runCases, useStores } from "../contracts/stores.ts";
import { waitContract } from "../contracts/wait.ts";
import { inMemory } from "../contracts/wait_worlds.ts";
import * as cases from "../contracts/cases/timing.ts";

runCases(useStores(), cases);
waitContract("memory", "notified", inMemory);
