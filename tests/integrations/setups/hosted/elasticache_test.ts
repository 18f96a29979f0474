/** Runs the contracts on the imitation of ElastiCache Serverless. */
import { ELASTICACHE } from "../../../support/redis/providers.ts";
import { hostedContracts } from "./contracts.ts";

// A waiter subscribes there but is never notified, which the contract of waiting doesn't allow.
hostedContracts(ELASTICACHE, "ioredis");
