/** Refuses a proxy that switches between servers, such as one that picks each tenant's client. */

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

/** Matches the end of a user's name by which Supabase's pooler picks the project. */
const SUPABASE_PROJECT = /\.[a-z]{20}(?=$|[:@&])/;

/** Where the client of a backend has led so far. */
interface ServerIdentity {
  readonly client: { readonly options?: unknown };
  /** Its latest accepted options. A real client always returns the same object. */
  options: unknown;
  /** The accepted addresses. The last one is in use. */
  readonly addresses: string[];
  /** For each Sentinel so far, the name of its group: see `assignSentinelGroup()`. */
  readonly groups: Map<string, string>;
}

const identities = new WeakMap<Backend, ServerIdentity>();

/** The first two databases that the connections of a pool without options have reached. */
const databasesOf = /* @__PURE__ */ memoizePerObject((_: object) =>
  new Set<unknown>()
);

/** Leaves out the user and password, because a proxy may replace its client to rotate them. */
function formatAddress(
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
    (it) => formatAddress(it, groups),
  );
  return [parts, project, assignSentinelGroup(sentinels, groups)].join();
}

/** Gives lists of Sentinels the same name if they overlap, because Sentinels come and go. */
function assignSentinelGroup(
  sentinels: string[],
  groups: ServerIdentity["groups"],
): string {
  const group = sentinels.map((it) => groups.get(it)).find(Boolean) ??
    sentinels[0]!;
  for (const sentinel of sentinels) groups.set(sentinel, group);
  return group;
}

/** Remembers where `client` leads, for `assertSameServer()`. */
export function recordServerIdentity(backend: Backend, client: object): void {
  // On such a platform, requests share no backend, so each can have its own server.
  if (isRequestScopedPlatform || identities.has(backend)) return;
  const { options } = client as ServerIdentity["client"];
  const groups = new Map<string, string>();
  const addresses = [formatAddress(options, groups)];
  identities.set(backend, { client, options, addresses, groups });
}

/**
 * Notes the database of a connection, because a wrapper without options shows it nowhere else. The
 * host doesn't count, because one pool may follow a failover.
 */
export function recordPoolDatabase(pool: object, database: unknown): void {
  if ((pool as ServerIdentity["client"]).options !== undefined) return;
  const databases = databasesOf(pool);
  if (databases.size < 2) databases.add(database);
}

/**
 * Throws if the backend's client switches between servers, as a proxy does that picks each tenant's
 * client. The callers of a backend share commands and runs of `once()`, so a key would be locked on
 * two servers, and one tenant would get another's result.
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
 * Whether the backend may go where its client leads now. If so, it updates `identity`. Moving on to a
 * new address is harmless while no call is in progress, for example to the next test's database.
 */
function tryAcceptCurrentServer(
  identity: ServerIdentity,
  backend: Backend,
): boolean {
  const { client, addresses } = identity;
  const { options } = client;
  if (options === undefined && databasesOf(client).size > 1) return false;
  if (options === identity.options) return true;
  const address = formatAddress(options, identity.groups);
  if (address !== addresses.at(-1)) {
    if (addresses.includes(address) || registryOf(backend).isBusy) return false;
    addresses.push(address);
  }
  identity.options = options;
  return true;
}
