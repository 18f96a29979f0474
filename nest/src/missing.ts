/** Reports by name any lock that is injected but not registered. */

import { type DynamicModule, Scope } from "@nestjs/common";

import { metadata } from "./metadata.ts";

/** One use of `InjectLock()`, described by the decorator's arguments. */
export type InjectionSite = readonly [
  target: object,
  key: string | symbol | undefined,
  index: number | undefined,
];

interface Injected {
  readonly token: string;
  readonly sites: InjectionSite[];
}

/** The names of all locks that were registered in this process. */
const registered = new Set<string>();
/** The names that were passed to `getLockToken()`. The application may provide these itself. */
const requested = new Set<string>();
const injected = new Map<string, Injected>();

/** Remembers that the lock `name` was registered. */
export function addRegistered(name: string): void {
  registered.add(name);
}

/** Keeps the lock `name` from being reported as missing, because the application may provide it. */
export function addRequested(name: string): void {
  requested.add(name);
}

/** Remembers that `site` injects the lock `name` through `token`. */
export function addInjected(
  name: string,
  token: string,
  site: InjectionSite,
): void {
  const known = injected.get(name);
  if (known === undefined) injected.set(name, { token, sites: [site] });
  else known.sites.push(site);
}

/** The message for a lock that is not registered. */
export function unknownLock(name: string): string {
  const names = [...registered].sort().join(", ");
  return `no lock named "${name}" is registered; the registered locks are ${names}`;
}

/** The empty class that NestJS requires for {@linkcode missingLocks}. */
class MissingLocks {}

/**
 * A module with a failing provider for each lock that is injected but not registered. NestJS's own
 * error would show the token, but neither the lock's name nor the registered locks.
 */
export const missingLocks: DynamicModule = {
  module: MissingLocks,
  global: true,
  // NestJS reads this when an application starts, after all decorators have run.
  get providers() {
    return missing().map(([name, { token, sites }]) => ({
      provide: token,
      // A transient provider is created for each consumer, so it never fails if there is none.
      scope: Scope.TRANSIENT,
      // With this token NestJS injects the object that is being created.
      inject: [{ token: "INQUIRER", optional: true }],
      useFactory: (consumer?: object) => {
        const here = sites.filter(([target]) =>
          consumer instanceof classOf(target)
        );
        if (here.length > 0 && here.every(isOptional)) return undefined;
        const who = consumer?.constructor.name ?? "a provider";
        throw new Error(`Cannot create ${who}: ${unknownLock(name)}`);
      },
    }));
  },
  get exports() {
    return missing().map(([, { token }]) => token);
  },
};

function missing(): [string, Injected][] {
  return [...injected].filter(([name, { sites }]) =>
    !registered.has(name) && !requested.has(name) &&
    !sites.every(isOptional)
  );
}

/** Returns the class of a decorator's target, which is either the class or its prototype. */
function classOf(target: object): CallableFunction {
  return typeof target === "function"
    ? target as CallableFunction
    : target.constructor;
}

/** Whether the site has `@Optional()`, so that `undefined` may be injected. */
function isOptional([target, key, index]: InjectionSite): boolean {
  const indexesOf = (key: string, of: object) =>
    metadata.getMetadata(key, of) as unknown[] | undefined;
  return index === undefined
    ? indexesOf("optional:properties_metadata", target.constructor)
      ?.includes(key) ?? false
    : indexesOf("optional:paramtypes", target)?.includes(index) ?? false;
}
