/** Reports by name any lock that is injected but not registered. */

import { type DynamicModule, Scope } from "@nestjs/common";

import { metadata } from "./metadata.ts";

/** A use of `InjectLock()`: the arguments of the decorator. */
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
/** Names whose token was requested: the application may provide something for it. */
const requested = new Set<string>();
const injected = new Map<string, Injected>();

/** Remembers that the lock `name` was registered. */
export function addRegistered(name: string): void {
  registered.add(name);
}

/** Does not report the lock `name` as missing, as the application may provide it. */
export function addRequested(name: string): void {
  requested.add(name);
}

/** Remembers that `place` injects the lock `name` by `token`. */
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

/** An empty module class: see {@linkcode missingLocks}. */
class MissingLocks {}

/**
 * Provides an error for each lock that is injected, but not registered. The error of
 * NestJS itself shows the token, but neither the name nor the registered locks.
 */
export const missingLocks: DynamicModule = {
  module: MissingLocks,
  global: true,
  // Read when an application starts, after all decorators were called.
  get providers() {
    return missing().map(([name, { token, sites }]) => ({
      provide: token,
      // Created for each place that injects it, so not at all without one.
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

/** The class for the target of a decorator: the class itself, or its prototype. */
function classOf(target: object): CallableFunction {
  return typeof target === "function"
    ? target as CallableFunction
    : target.constructor;
}

/** Whether the place has `@Optional()`, so that `undefined` may be injected. */
function isOptional([target, key, index]: InjectionSite): boolean {
  const indexesOf = (key: string, of: object) =>
    metadata.getMetadata(key, of) as unknown[] | undefined;
  return index === undefined
    ? indexesOf("optional:properties_metadata", target.constructor)
      ?.includes(key) ?? false
    : indexesOf("optional:paramtypes", target)?.includes(index) ?? false;
}
