/** Reports by name any lock that is injected but not registered. */

import { type DynamicModule, Scope } from "@nestjs/common";

import { reflectMetadata } from "./metadata.ts";

/** One use of `InjectLock()`, described by the decorator's arguments. */
export type InjectionSite = readonly [
  target: object,
  key: string | symbol | undefined,
  index: number | undefined,
];

interface InjectedLock {
  readonly token: string;
  readonly sites: InjectionSite[];
}

/** The names of all locks that were registered in this process. */
const registeredNames = new Set<string>();
/** The names that were passed to `getLockToken()`. The application may provide these itself. */
const requestedNames = new Set<string>();
const injectedLocks = new Map<string, InjectedLock>();

/** Remembers that the lock `name` was registered. */
export function recordRegisteredLock(name: string): void {
  registeredNames.add(name);
}

/** Keeps the lock `name` from being reported as missing, because the application may provide it. */
export function recordTokenRequest(name: string): void {
  requestedNames.add(name);
}

/** Remembers that `site` injects the lock `name` through `token`. */
export function recordInjectionSite(
  name: string,
  token: string,
  site: InjectionSite,
): void {
  const injectedLock = injectedLocks.get(name);
  if (injectedLock === undefined) {
    injectedLocks.set(name, { token, sites: [site] });
  } else injectedLock.sites.push(site);
}

/** The message for a lock that is not registered. */
export function formatUnknownLockMessage(name: string): string {
  const names = [...registeredNames].sort().join(", ");
  return `no lock named "${name}" is registered; the registered locks are ${names}`;
}

/** The empty class that NestJS requires for {@linkcode missingLocksModule}. */
class MissingLocks {}

/**
 * A module with a failing provider for each lock that is injected but not registered. NestJS's own
 * error would show the token, but neither the lock's name nor the registered locks.
 */
export const missingLocksModule: DynamicModule = {
  module: MissingLocks,
  global: true,
  // NestJS reads this when an application starts, after all decorators have run.
  get providers() {
    return findMissingLocks().map(([name, { token, sites }]) => ({
      provide: token,
      // A transient provider is created for each consumer, so it never fails if there is none.
      scope: Scope.TRANSIENT,
      // With this token NestJS injects the object that is being created.
      inject: [{ token: "INQUIRER", optional: true }],
      useFactory: (consumer?: object) => {
        const consumerSites = sites.filter(([target]) =>
          consumer instanceof classOf(target)
        );
        if (consumerSites.length > 0 && consumerSites.every(isOptionalSite)) {
          return undefined;
        }
        const consumerName = consumer?.constructor.name ?? "a provider";
        throw new Error(
          `Cannot create ${consumerName}: ${formatUnknownLockMessage(name)}`,
        );
      },
    }));
  },
  get exports() {
    return findMissingLocks().map(([, { token }]) => token);
  },
};

function findMissingLocks(): [string, InjectedLock][] {
  return [...injectedLocks].filter(([name, { sites }]) =>
    !registeredNames.has(name) && !requestedNames.has(name) &&
    !sites.every(isOptionalSite)
  );
}

/** Returns the class of a decorator's target, which is either the class or its prototype. */
function classOf(target: object): CallableFunction {
  return typeof target === "function"
    ? target as CallableFunction
    : target.constructor;
}

/** Whether the site has `@Optional()`, so that `undefined` may be injected. */
function isOptionalSite([target, key, index]: InjectionSite): boolean {
  const readMetadataList = (key: string, owner: object) =>
    reflectMetadata.getMetadata(key, owner) as unknown[] | undefined;
  return index === undefined
    ? readMetadataList("optional:properties_metadata", target.constructor)
      ?.includes(key) ?? false
    : readMetadataList("optional:paramtypes", target)?.includes(index) ?? false;
}
