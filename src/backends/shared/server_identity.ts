/**
 * Detects and rejects a client that is really a proxy object for several clients with different
 * servers, such as one that picks each tenant's client.
 */

import type { Backend } from "../../core/backend/backend.ts";
import { throwWrongType } from "../../core/common/checks.ts";
import { registryOf } from "../../core/hold/registry.ts";
import { memoizePerObject } from "../../core/util/per_object.ts";
import { isRequestScopedPlatform } from "../../core/util/platform.ts";

/** The options with which the supported clients choose their server, database and keys. */
const ADDRESS_OPTIONS = [
  ...["connectionString", "url", "host", "hostname", "port", "path", "name"],
  ...["db", "database", "keyPrefix"],
];

/** Matches the user and password of a URL, before its host or in its query. */
const CREDENTIALS = /(?<=\/\/)[^/]*@|(?<=[?&](?:user|password)=)[^&]*/g;

/** Matches the suffix of a user name that tells Supabase's pooler which project to connect to. */
const SUPABASE_PROJECT = /\.[a-z]{20}(?=$|[:@&])/;

/** The servers to which the client of a backend has pointed so far. */
interface ServerIdentity {
  readonly client: { readonly options?: unknown };
  /**
   * The client's `options` at the last check that passed. A real client always has the same object.
   */
  options: unknown;
  /** The addresses that the client has had, in their order. The last one is in use. */
  readonly addresses: string[];
  /**
   * Maps the address of each Sentinel that we have seen to its group: see `assignSentinelGroup()`.
   */
  readonly groups: Map<string, string>;
}

const identities = new WeakMap<Backend, ServerIdentity>();

/**
 * For a pool without `options`, the first two databases that its connections have reached. A second
 * one shows that the pool switches between databases.
 */
const databasesOf = /* @__PURE__ */ memoizePerObject((_: object) =>
  new Set<unknown>()
);

/**
 * Returns a string that identifies the server, database and key prefix in a client's options. It
 * leaves out the user and password, because a proxy may replace its client only to rotate them.
 */
function formatAddressAndRecordSentinels(
  options: unknown,
  groups: ServerIdentity["groups"],
): string {
  const allOptions = Object(options);
  const optionAsString = (name: string) =>
    String(allOptions[name] ?? allOptions.socket?.[name]);
  const parts = ADDRESS_OPTIONS.map((name) =>
    optionAsString(name).replace(CREDENTIALS, "")
  );
  const project = SUPABASE_PROJECT.exec(
    allOptions.connectionString ?? allOptions.user,
  );
  const sentinels = Array.from(
    allOptions.sentinels ?? [],
    (it) => formatAddressAndRecordSentinels(it, groups),
  );
  return [parts, project, assignSentinelGroup(sentinels, groups)].join();
}

/**
 * Returns a name for a list of Sentinels, and records it in `groups`. A list that overlaps an
 * earlier one gets the same name, because Sentinels come and go while the server stays the same.
 */
function assignSentinelGroup(
  sentinels: string[],
  groups: ServerIdentity["groups"],
): string {
  const group = sentinels.map((it) => groups.get(it)).find(Boolean) ??
    sentinels[0]!;
  for (const sentinel of sentinels) groups.set(sentinel, group);
  return group;
}

/** Remembers which server `client` points to, so that `assertSameServer()` can detect a switch. */
export function recordServerIdentity(backend: Backend, client: object): void {
  // On platforms such as Cloudflare Workers, record nothing, so that `assertSameServer()` never
  // throws. Requests don't share a backend there, so it does no harm if each request uses another
  // server.
  if (isRequestScopedPlatform || identities.has(backend)) return;
  const { options } = client as ServerIdentity["client"];
  const groups = new Map<string, string>();
  const addresses = [formatAddressAndRecordSentinels(options, groups)];
  identities.set(backend, { client, options, addresses, groups });
}

/**
 * Records which database a connection of `pool` has reached, so that `assertSameServer()` can
 * notice a wrapper that switches between databases. If the wrapper has no `options`, nothing else
 * shows that. We don't record the host, because a real pool may reach another host after a
 * failover.
 */
export function recordPoolDatabase(pool: object, database: unknown): void {
  if ((pool as ServerIdentity["client"]).options !== undefined) return;
  const databases = databasesOf(pool);
  if (databases.size < 2) databases.add(database);
}

/**
 * Throws a `TypeError` if the backend's client switches between servers, like a proxy object that
 * forwards each call to the current tenant's client. We can't allow that, because all callers of a
 * backend share its commands and the results of `once()`. A key would be locked on two servers, and
 * one tenant would get another tenant's result.
 */
export function assertSameServer(backend: Backend): void {
  const identity = identities.get(backend);
  if (identity === undefined || tryAcceptCurrentServer(identity, backend)) {
    return;
  }
  const rule =
    "pass one client that all tenants share, or the tenant's client itself";
  const shown = "a proxy that switches between servers";
  throwWrongType("use this client", rule, identity.client, shown);
}

/**
 * Returns whether the backend may use the server that its client points to now, and if so, records
 * that server in `identity`. We accept a switch to a new address, such as the next test's database,
 * if no call is in progress. We never accept a switch back to an earlier address.
 */
function tryAcceptCurrentServer(
  identity: ServerIdentity,
  backend: Backend,
): boolean {
  const { client, addresses } = identity;
  const { options } = client;
  if (options === undefined && databasesOf(client).size > 1) return false;
  if (options === identity.options) return true;
  const address = formatAddressAndRecordSentinels(options, identity.groups);
  if (address !== addresses.at(-1)) {
    if (addresses.includes(address) || registryOf(backend).isBusy) return false;
    addresses.push(address);
  }
  identity.options = options;
  return true;
}
