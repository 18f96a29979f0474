/** Order: waiters are served in order of arrival. */
import { runCases, useStores } from "../contracts/stores.ts";
import * as cases from "../contracts/cases/order.ts";

runCases(useStores(), cases);
