/** Runs the contracts on the imitation of Redis Cloud. */
import { REDIS_CLOUD } from "../../../support/redis/providers.ts";
import { hostedContracts } from "./contracts.ts";

hostedContracts(REDIS_CLOUD, "redis", "notified");
