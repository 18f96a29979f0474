/** Produces a clear error at start-up if a lock is injected but was never registered. */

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
/**
 * The names that were passed to `getLockToken()`. These locks are never reported as missing,
 * because the application may have used the token to provide the lock itself.
 */
const requestedNames = new Set<string>();
const injectedLocks = new Map<string, InjectedLock>();

export function recordRegisteredLock(name: string): void {
  registeredNames.add(name);
}

/** Records a call of `getLockToken(name)`, so that this lock is never reported as missing. */
export function exemptFromMissingLockCheck(name: string): void {
  requestedNames.add(name);
}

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

export function formatUnknownLockMessage(name: string): string {
  const names = [...registeredNames].sort().join(", ");
  return `no lock named "${name}" is registered; the registered locks are ${names}`;
}

/** NestJS requires a class for every module. This one is for {@linkcode missingLocksModule}. */
class MissingLocks {}

/**
 * A module with a failing provider for each lock that is injected but not registered. NestJS's own
 * error would show the token, but neither the lock's name nor the registered locks.
 */
export const missingLocksModule: DynamicModule = {
  module: MissingLocks,
  global: true,
  // This is a getter because the list is only complete after all decorators have run. NestJS reads
  // it when an application starts.
  get providers() {
    return findMissingLocks().map(([name, { token, sites }]) => ({
      provide: token,
      // NestJS creates a transient provider once for each class that injects it. So an application
      // in which no class injects the missing lock still starts.
      scope: Scope.TRANSIENT,
      // For the token INQUIRER, NestJS passes the object that needs the lock.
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

/** Whether the parameter or property has `@Optional()`, so that `undefined` may be injected. */
function isOptionalSite([target, key, index]: InjectionSite): boolean {
  const readMetadataList = (key: string, owner: object) =>
    reflectMetadata.getMetadata(key, owner) as unknown[] | undefined;
  return index === undefined
    ? readMetadataList("optional:properties_metadata", target.constructor)
      ?.includes(key) ?? false
    : readMetadataList("optional:paramtypes", target)?.includes(index) ?? false;
}
