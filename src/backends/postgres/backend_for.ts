/** Creates the backend for a client, and reuses it for later calls with the same key prefix. */

import type { Backend } from "../../core/backend/backend.ts";
import { checkString, checkText } from "../../core/common/checks.ts";
import { readBackendOptions } from "../../core/common/settings.ts";
import type { PostgresOptions } from "./backend.ts";

const OPTIONS = ["onEvent", "label", "keyPrefix"];

/** The backends of each client that have no observer or label, by their key prefix. */
const known = new WeakMap<object, Map<string, Backend>>();

/** Checks the user's `options`, and returns the client's backend for them. */
export function backendFor(
  client: object,
  options: PostgresOptions,
  create: (options: PostgresOptions) => Backend,
): Backend {
  const action = "set up a backend";
  const label = readBackendOptions(action, options, OPTIONS);
  const { onEvent, keyPrefix = "" } = options;
  checkString(action, "keyPrefix", keyPrefix);
  checkText(action, keyPrefix, "keyPrefix");
  if (onEvent !== undefined || label !== undefined) {
    return create({ onEvent, label, keyPrefix });
  }
  const backends = known.get(client) ?? new Map<string, Backend>();
  const backend = backends.get(keyPrefix) ?? create({ keyPrefix });
  known.set(client, backends.set(keyPrefix, backend));
  return backend;
}

/**
 * On platforms such as Cloudflare, `client` may be a proxy that picks the pool of the current
 * request. Requests must not share a backend there, so this gives each such pool its own. It tells
 * them apart by their `options`, because a real pool always returns the same object.
 *
 * @param first The backend that the user gets. Each call asks its `copy()` for the right one.
 */
export function followPools(
  first: Backend,
  client: object,
  create: () => Backend,
): void {
  // `backendFor()` may have returned this backend before.
  if (first.copy !== undefined) return;
  const currentPool = (): object => {
    const read = () => (client as { options?: object }).options;
    const options = read();
    // A wrapper may return a new copy each time, which identifies no pool.
    return Object(options) === read() ? options! : client;
  };
  const backends = new WeakMap<object, Backend>();
  const follow = (backend: Backend): Backend => {
    backends.set(currentPool(), backend);
    backend.copy = () => {
      const current = backends.get(currentPool()) ?? follow(create());
      return current === backend ? undefined : current;
    };
    return backend;
  };
  follow(first);
}
