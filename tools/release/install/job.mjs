/** Uses the installed library through its package name. ../projects.ts runs this. */
import assert from "node:assert/strict";
import process from "node:process";

import {
  acquireLock,
  LockNotAcquiredError,
  redis as backendOf,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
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

// The check finds the client of a backend only if both entry points share their state.
const { findings } = await checkSetup(backendOf(redis));
assert.equal(findings.find(({ code }) => code === "primary")?.level, "ok");
redis.disconnect();
