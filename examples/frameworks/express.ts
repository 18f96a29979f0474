/** Makes the routes of an Express 5 application safe to retry. Add them with `app.use(payments)`. */
// @ts-types="@types/express"
import express from "express";

import { protect } from "./protect.ts";
import { findPayment, pay, refund } from "./shop.ts";

export const payments = express.Router();
payments.use(express.json());

payments.post("/payments", async (req, res) => {
  const id = await protect(req, async () => (await pay(req.body)).id);
  const { amount } = findPayment(id);
  res.status(201).json({ id, amount });
});

payments.post("/refunds", async (req, res) => {
  await protect(req, () => refund(req.body));
  res.sendStatus(204);
});
