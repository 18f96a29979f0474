/** Creates the backend for a client, and reuses it for later calls with the same key prefix. */

import type { Backend } from "../../core/backend/backend.ts";
import { checkString, checkWellFormed } from "../../core/common/checks.ts";
import { checkOptionsAndReadLabel } from "../../core/common/settings.ts";
import type { PostgresOptions } from "./backend.ts";

const OPTION_NAMES = ["onEvent", "label", "keyPrefix"];

/** The backends of each client that have no observer or label, by their key prefix. */
const backendsByClient = new WeakMap<object, Map<string, Backend>>();

/** Checks the user's `options`, and returns the client's backend for them. */
export function getOrCreateBackend(
  client: object,
  options: PostgresOptions,
  createBackend: (options: PostgresOptions) => Backend,
): Backend {
  const action = "set up a backend";
  const label = checkOptionsAndReadLabel(action, options, OPTION_NAMES);
  const { onEvent, keyPrefix = "" } = options;
  checkString(action, "keyPrefix", keyPrefix);
  checkWellFormed(action, keyPrefix, "keyPrefix");
  if (onEvent !== undefined || label !== undefined) {
    return createBackend({ onEvent, label, keyPrefix });
  }
  const backends = backendsByClient.get(client) ?? new Map<string, Backend>();
  const backend = backends.get(keyPrefix) ?? createBackend({ keyPrefix });
  backendsByClient.set(client, backends.set(keyPrefix, backend));
  return backend;
}

/**
 * On platforms such as Cloudflare, `client` may be a proxy that picks the pool of the current
 * request. Requests must not share a backend there, so this gives each such pool its own. It tells
 * them apart by their `options`, because a real pool always returns the same object.
 *
 * @param firstBackend The backend that the user gets. Each call asks its `copyForRequest()` for the right one.
 */
export function installBackendPerPool(
  firstBackend: Backend,
  client: object,
  createBackend: () => Backend,
): void {
  // `getOrCreateBackend()` may have returned this backend before.
  if (firstBackend.copyForRequest !== undefined) return;
  const identifyCurrentPool = (): object => {
    const readPoolOptions = () => (client as { options?: object }).options;
    const options = readPoolOptions();
    // A wrapper may return a new copy each time, which identifies no pool.
    return Object(options) === readPoolOptions() ? options! : client;
  };
  const backendsByPool = new WeakMap<object, Backend>();
  const registerForCurrentPool = (backend: Backend): Backend => {
    backendsByPool.set(identifyCurrentPool(), backend);
    backend.copyForRequest = () => {
      const current = backendsByPool.get(identifyCurrentPool()) ??
        registerForCurrentPool(createBackend());
      return current === backend ? undefined : current;
    };
    return backend;
  };
  registerForCurrentPool(firstBackend);
}
