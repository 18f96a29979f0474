/** Ownership: to extend or release a lock, a caller needs its owner. */
import { runCases, useStores } from "../contracts/stores.ts";
import * as cases from "../contracts/cases/ownership.ts";

runCases(useStores(), cases);
