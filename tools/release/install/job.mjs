/** Uses the installed library through its package name. try_install.ts runs this. */
import assert from "node:assert/strict";
import process from "node:process";

import { acquireLock, LockNotAcquiredError } from "@dreamer/utils/lock";
import { Redis } from "ioredis";

// Several installations are tried at the same time, on one server.
const key = `job:${process.pid}`;
const redis = new Redis(process.env.REDIS_URL);
const first = await acquireLock(redis, key, { ttl: 5 });
await assert.rejects(acquireLock(redis, key), LockNotAcquiredError);

const waiting = acquireLock(redis, key, { waitMs: 10_000 });
assert.equal(await first.release(), true);
const second = await waiting;
assert.equal(await second.release(), true);
redis.disconnect();
