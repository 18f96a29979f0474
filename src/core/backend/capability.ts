/** Checks whether a backend has an optional member, with the error if it has not. */

import type { Backend } from "./backend.ts";
import { wrongType } from "../common/checks.ts";

/** Which targets have the features that need one server, for messages. */
export const ONE_SERVER = "one server, and no quorum";

/** A backend that has `Member`. */
export type BackendWith<Member extends keyof Backend> =
  & Backend
  & { [name in Member]: NonNullable<Backend[name]> };

/**
 * Returns `backend` if it has `member`.
 *
 * @param what Which targets have it, for the message.
 * @throws {TypeError} `backend` does not have it.
 */
export function requireMember<Member extends keyof Backend>(
  backend: Backend,
  member: Member,
  action: string,
  what: string,
): BackendWith<Member> {
  if (backend[member] === undefined) {
    wrongType(action, `\`on\` must be ${what}`, backend, backend.name);
  }
  return backend as BackendWith<Member>;
}
