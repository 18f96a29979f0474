/** Faulty backends and other helpers that the tests of several folders share. */
import { assert } from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../time/fake_clock.ts";
import { stub } from "../stub.ts";

export const never = () => new Promise<never>(() => {});

/** A server whose requests take `ms` to arrive, and its notifications 0 ms. */
export function withSlowRequests(ms: number) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const queue = on.queue!;
  const slow =
    <A extends unknown[], T>(self: object, send: (...args: A) => Promise<T>) =>
    async (...args: A) => {
      for (let i = 0; i < 2; i++) {
        await new Promise<void>((go) => void clock.setTimer(go, ms / 2));
      }
      return await send.apply(self, args);
    };
  const holding = acquireLock(on, "taken", { ttl: 60 });
  on.tryAcquire = slow(on, on.tryAcquire);
  on.tryAcquireAll = slow(on, on.tryAcquireAll!);
  queue.enqueue = slow(queue, queue.enqueue);
  const { subscribe } = queue;
  queue.subscribe = (listener) =>
    subscribe.call(queue, {
      onSubscribed: () => listener.onSubscribed(),
      onNotified: (it) => clock.setTimer(() => listener.onNotified(it), 0),
      onForceReleased: (owner) => listener.onForceReleased(owner),
      onResync: (owner) => listener.onResync(owner),
      onDisconnected: (error) => listener.onDisconnected(error),
      onClosed: () => listener.onClosed(),
    });
  return { clock, on, holding };
}

/** Calls `instead` for the nth call of `name`, and uses its result if it returns one. */
export function withFault<Name extends "extend" | "inquire">(
  on: Backend,
  name: Name,
  instead: (nth: number) => Promise<never> | undefined,
): Backend {
  let nth = 0;
  return new Proxy(on, {
    get(target, member) {
      const value = Reflect.get(target, member);
      if (typeof value !== "function") return value;
      return (...args: unknown[]) => {
        const reply = member === name ? instead(++nth) : undefined;
        return reply ?? value.apply(target, args);
      };
    },
  });
}

/** Returns a view of `on` in which these methods are replaced. */
export function withMethods(
  on: Backend,
  others: Record<string, unknown>,
): Backend {
  return new Proxy(on, {
    get(target, name) {
      const value = others[String(name)] ?? Reflect.get(target, name);
      return typeof value === "function" ? value.bind(target) : value;
    },
  });
}

export const failWithoutReply = () =>
  Promise.reject(new LockBackendError("k", "Cannot ask: no answer"));

/** Counts how often `object[name]` is read from now on. */
export function countReads<T>(object: T, name: keyof T) {
  const value = object[name];
  const reads = { count: 0 };
  Object.defineProperty(object, name, { get: () => (reads.count++, value) });
  return reads;
}

/** Asserts that there were only a few reads, rather than one for each call. */
export function assertFew({ count }: { count: number }) {
  assert(count < 10, `${count} reads`);
}

/** After `delay()`, this server grants and renames locks, but replies only on `sendReplies()`. */
export function withDelayedGrants() {
  const clock = new FakeClock();
  const types: string[] = [];
  const onEvent = ({ type }: { type: string }) => void types.push(type);
  const on = stub(memory({ clock, onEvent }), {
    isLocal: false,
  });
  const { promise: canReply, resolve: sendReplies } = Promise.withResolvers<
    void
  >();
  const late = <T>(reply: Promise<T>) => canReply.then(() => reply);
  const delay = () => {
    const { tryAcquire, rename } = on;
    on.tryAcquire = (claim) => late(tryAcquire.call(on, claim));
    on.rename = (hold, owner) => late(rename!.call(on, hold, owner));
  };
  const isHeld = async () => (await inspectLock(on, "k")).held;
  return { clock, on, types, delay, sendReplies, isHeld };
}
