/** Creates the backend for a client, and reuses it for later calls with the same key prefix. */

import type { Backend } from "../../core/backend/backend.ts";
import { checkString, checkWellFormed } from "../../core/common/checks.ts";
import { checkOptionsAndReadLabel } from "../../core/common/settings.ts";
import type { PostgresOptions } from "./backend.ts";

const OPTION_NAMES = ["onEvent", "label", "keyPrefix"];

/** Each client's backends by key prefix. Those with `onEvent` or `label` are not cached. */
const backendsByClient = new WeakMap<object, Map<string, Backend>>();

/**
 * Checks the user's `options`, and returns the cached backend for this client and key prefix, or
 * creates it. With `onEvent` or `label`, it always creates a new backend.
 */
export function checkOptionsAndGetBackend(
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
 * Gives each pool behind `client` a backend of its own. On platforms such as Cloudflare, `client`
 * may be a proxy that picks the pool of the current HTTP request, and requests must not share a
 * backend there. We identify a pool by its `options`, because a real pool always returns the same
 * object.
 *
 * @param firstBackend The backend that the user gets. Each lock call asks its
 * `copyForRequest()` method for the backend of the current pool.
 */
export function installBackendPerPool(
  firstBackend: Backend,
  client: object,
  createBackend: () => Backend,
): void {
  // `postgres()` may return the same backend again, and then its `copyForRequest()` is installed
  // already.
  if (firstBackend.copyForRequest !== undefined) return;
  const identifyCurrentPool = (): object => {
    const readPoolOptions = () => (client as { options?: object }).options;
    const options = readPoolOptions();
    // A wrapper around a pool may return a new copy of the options at each read. Such a copy
    // identifies no pool, so use the client itself then.
    return Object(options) === readPoolOptions() ? options! : client;
  };
  const backendsByPool = new WeakMap<object, Backend>();
  const installBackendForCurrentPool = (backend: Backend): Backend => {
    backendsByPool.set(identifyCurrentPool(), backend);
    backend.copyForRequest = () => {
      const current = backendsByPool.get(identifyCurrentPool()) ??
        installBackendForCurrentPool(createBackend());
      return current === backend ? undefined : current;
    };
    return backend;
  };
  installBackendForCurrentPool(firstBackend);
}
