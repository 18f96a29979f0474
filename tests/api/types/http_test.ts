/** The types of `idempotent()`. The type check of `npm test` makes these tests fail. */
import { idempotent } from "@dreamer/utils/lock/http";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";

type Signed = Request & { user: string };
type Env = { tenant: string };

/** The wrapper has the parameters of the handler, even if `caller` declares fewer. */
export function parameters(request: Signed, env: Env): void {
  const handler = (_: Signed, { tenant }: Env, _retry?: number) =>
    new Response(tenant);
  const inferred = idempotent(memory(), handler, {
    caller: ({ user }, { tenant }) => `${tenant}/${user}`,
  });
  const userOf = (request: Request) => request.headers.get("X-User") ?? false;
  const declared = idempotent(memory(), handler, { caller: userOf });
  inferred(request, env, 1);
  declared(request, env, 1);
  // @ts-expect-error The handler needs `env`.
  declared(request);
  // @ts-expect-error The handler needs a signed request.
  declared(new Request("http://localhost"), env);
  // @ts-expect-error `caller` is required.
  idempotent(memory(), handler, {});
  // @ts-expect-error A missing id must not pass for an anonymous caller.
  idempotent(memory(), handler, { caller: () => undefined });
  // @ts-expect-error Nor must a missing header.
  idempotent(memory(), handler, { caller: (it) => it.headers.get("X-User") });
}

test("the compiler passes the types of a handler's arguments through", () => {});
