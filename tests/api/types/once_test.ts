/** The result type of `once()`. The type check of `npm test` makes these tests fail. */
import { once, type OnceOptions, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";

interface User {
  id: number;
  name?: string;
  tags: string[];
  parent?: User | null;
}
type Json = string | number | boolean | null | Json[] | { [key: string]: Json };

const on = memory();
const result = <T>(value: T): Promise<T> =>
  once(on, "k", () => value, { keep: 0 });

/** What can be stored, or is not known to be something else, keeps its type. */
export async function storable(value: unknown, user: User): Promise<void> {
  let count = await once(on, "k", () => 1, { keep: 0 });
  count = 2;
  const loaded: unknown = await once(on, "k", () => value, { keep: 0 });
  const fields: { data: unknown } = await once(
    on,
    "k",
    () => ({ data: value }),
    { keep: 0 },
  );
  const record: Record<string, unknown> = await once(on, "k", () => ({}), {
    keep: 0,
  });
  const users: User[] = await once(on, "k", () => Promise.resolve([user]), {
    keep: 0,
  });
  const one: User | null = await once<User | null>(on, "k", () => null, {
    keep: 0,
  });
  const json: Json = await once(on, "k", (): Json => [1, { a: null }], {
    keep: 0,
  });
  const pairs: [string, number][] = await once(
    on,
    "k",
    () => Object.entries({ a: 1 }),
    { keep: 0 },
  );
  const nothing: void = await once(on, "k", async () => {
    await result(count);
  }, { keep: 0 });
  const maybe: number | null = await once(on, "k", () => 1, {
    keep: 0,
    throwOnFail: false,
  });
  const other: number | string = await once(on, "k", () => 1, {
    keep: 0,
    ifTaken: () => "taken",
  });
  void [loaded, fields, record, users, one, json, pairs, nothing, maybe, other];
}

type HttpResult = [status: number, text: string];

/** Literals are read as the type that is wanted. */
export function contextual(): Promise<HttpResult>[] {
  const ifTaken = { keep: 0, ifTaken: (): HttpResult => [423, "taken"] };
  return [
    once(on, "k", () => [200, "done"], { keep: 0 }),
    once(on, "k", async () => {
      await result(1);
      return [200, "done"];
    }, { keep: 0 }),
    once<HttpResult>(on, "k", () => [200, "done"], ifTaken),
    once<HttpResult>(on, "k", () => [200, ""], {
      keep: 0,
      ifTaken: () => [423, "taken"],
    }),
    withLock<HttpResult>(on, "k", () => [200, ""], {
      ifTaken: () => [423, ""],
    }),
  ];
}

/** What can't be stored is an error where the result is used. */
export async function unstorable(): Promise<void> {
  // @ts-expect-error A Date becomes a string.
  const date: Date = await once(on, "k", () => new Date(), { keep: 0 });
  // @ts-expect-error So does one inside.
  const record: { at: Date } = await once(on, "k", () => ({ at: new Date() }), {
    keep: 0,
  });
  // @ts-expect-error A Map becomes an empty object.
  const map: Map<string, 1> = await once(on, "k", () => new Map<string, 1>(), {
    keep: 0,
  });
  // @ts-expect-error JSON has no bigint.
  const big: bigint = await once(on, "k", () => 1n, { keep: 60 });
  void [date, record, map, big];
}

/** A function in `keep` gets the type of the result, and doesn't change the type of the call. */
export async function computedKeep(throwOnFail: boolean): Promise<void> {
  const token = () => Promise.resolve({ seconds: 60 });
  const plain: { seconds: number } = await once(on, "k", token, {
    keep: (result) => result.seconds,
  });
  const withParameter: string = await once(
    on,
    "k",
    (lock) => Promise.resolve(lock.key),
    { keepMs: (key) => key.length },
  );
  const other: string | number = await once(on, "k", () => "text", {
    keep: (text) => text.length,
    ifTaken: () => 1,
  });
  // @ts-expect-error The result may be null.
  const maybe: string = await once(on, "k", () => "text", {
    keep: (text) => text.length,
    throwOnFail,
  });
  // @ts-expect-error The result has no such property.
  await once(on, "k", token, { keep: (result) => result.expiresIn });
  // @ts-expect-error The function must not be async.
  await once(on, "k", token, { keep: () => Promise.resolve(60) });
  void [plain, withParameter, other, maybe];
}

/** The compiler finds a call without `keep`, which would fail only when it runs. */
export async function unsaid(setting?: number): Promise<void> {
  // @ts-expect-error `ttl` only sets the lease.
  await once(on, "k", () => 1, { ttl: 86_400 });
  // @ts-expect-error `stale` starts after `keep`.
  await once(on, "k", () => 1, { stale: 60 });
  // @ts-expect-error The setting may be missing.
  await once(on, "k", () => 1, { keep: setting });
  const defaults: Omit<OnceOptions, "keep"> = { ttl: 10 };
  await once(on, "k", () => 1, { ...defaults, keep: setting ?? 0 });
}

/** A wrapper can pass on options of the declared type, or all its arguments. */
export const wrapped = (
  options: OnceOptions,
  args: Parameters<typeof once>,
): Promise<unknown>[] => [once(on, "k", () => 7, options), once(...args)];

interface Query<Reply> extends PromiseLike<Reply> {
  limit(rows: number): this;
}

/** A query counts as its reply. With `PromiseLike` in the signatures, `Q` would lose its type. */
export async function queries<Q extends Query<User[]>>(
  query: Q,
  users: Query<User[]>,
  dates: Query<Date[]>,
): Promise<Awaited<Q>> {
  (await once(on, "k", () => users, { keep: 0 })) satisfies User[];
  // @ts-expect-error A `Date` isn't JSON.
  (await once(on, "k", () => dates, { keep: 0 })) satisfies Date[];
  return await withLock(on, "k", () => query);
}

test("the compiler accepts what once() can store, and nothing else", () => {});
