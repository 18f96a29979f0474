/** The recipes of the manual do their work once. The one for NestJS is tested in `nest/tests`. */
import { assertEquals } from "@std/assert";
// @ts-types="@types/express"
import express from "express";
import { fastify } from "fastify";
import { Hono } from "hono";
import { timeout as honoTimeout } from "hono/timeout";
import type { RequestListener } from "node:http";
import { toNodeHandler } from "srvx/node";

import { payments as expressPayments } from "../../../examples/frameworks/express.ts";
import { addPayments } from "../../../examples/frameworks/fastify.ts";
import { payments as honoPayments } from "../../../examples/frameworks/hono.ts";
import {
  receive,
  type WebhookEvent,
} from "../../../examples/frameworks/webhook.ts";
import { test } from "../../support/test.ts";
import {
  LIMIT_MS,
  testFramework,
  TIME_LIMIT,
  Work,
} from "./framework_scenarios.ts";

testFramework("Hono", () => {
  const limit = honoTimeout(LIMIT_MS);
  const app = new Hono()
    .use((c, next) => c.req.header(TIME_LIMIT) ? limit(c, next) : next())
    .onError((error, c) =>
      "getResponse" in error ? error.getResponse() : c.body(null, 500)
    )
    .route("/", honoPayments);
  return toNodeHandler(app.fetch) as RequestListener;
});

testFramework("Express", () => {
  // In this environment, Express doesn't log errors.
  return express().set("env", "test").use(express.json()).use(
    (req, res, next) => {
      if (req.headers[TIME_LIMIT]) {
        setTimeout(() => res.sendStatus(504), LIMIT_MS);
      }
      next();
    },
  ).use(expressPayments);
});

testFramework("Fastify", async () => {
  const app = fastify();
  // Fastify's own `handlerTimeout` doesn't fire for a request with a body.
  app.addHook("preHandler", (req, reply, next) => {
    if (req.headers[TIME_LIMIT]) {
      setTimeout(() => reply.code(504).send(), LIMIT_MS);
    }
    next();
  });
  addPayments(app);
  await app.ready();
  return app.routing;
});

const order = { amount: 30 };

/** Returns the status that a framework sends for a delivery. */
const deliver = (event: WebhookEvent) =>
  receive(event).then(() => 200, (error) => error.status ?? 500);

test("a webhook handles an event once, even if its deliveries overlap or differ", async () => {
  using work = new Work();
  const finish = work.holdFirst();
  const first = deliver({ id: "repeated", order });
  await work.untilStarted();
  const second = deliver({ id: "repeated", order });
  finish();
  assertEquals([await first, await second], [200, 200]);
  assertEquals(await deliver({ id: "repeated", order: { amount: 31 } }), 200);
  assertEquals(work.runs, 1);
});

test("a webhook handles an event again after a failure, and refuses one without an id", async () => {
  using work = new Work();
  work.failFirst();
  assertEquals(await deliver({ id: "failed", order }), 500);
  assertEquals(await deliver({ id: "failed", order }), 200);
  assertEquals(await deliver({ order }), 400);
  assertEquals(work.runs, 2);
});
