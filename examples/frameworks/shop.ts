/** Stands in for the parts of your application that are the same in every framework. */
import { memory } from "@dreamer/utils/lock/memory";

/** Stands in for your Redis client, or for `postgres(pool)`. */
export const locks = memory();

export interface Order {
  amount: number;
}

export interface Payment extends Order {
  id: string;
  /** No client may see this field. */
  cardToken: string;
}

/** Stands in for a payment provider. Give a real one the user's id and the idempotency key too. */
export const provider = {
  transfer(amount: number): Promise<void> {
    console.log(`transfer ${amount}`);
    return Promise.resolve();
  },
};

const payments = new Map<string, Payment>();

export async function pay({ amount }: Order): Promise<Payment> {
  await provider.transfer(amount);
  const payment = { id: crypto.randomUUID(), amount, cardToken: "secret" };
  payments.set(payment.id, payment);
  return payment;
}

export async function refund({ amount }: Order): Promise<void> {
  await provider.transfer(-amount);
}

export function findPayment(id: string): Payment {
  const payment = payments.get(id);
  if (payment === undefined) throw new Error(`There is no payment ${id}`);
  return payment;
}
