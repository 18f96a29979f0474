/** Runs the contracts on the imitation of Upstash. */
import { UPSTASH } from "../../../support/redis/providers.ts";
import { hostedContracts } from "./contracts.ts";

hostedContracts(UPSTASH, "upstash", "polling");
