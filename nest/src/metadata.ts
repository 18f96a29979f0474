/** Reads and copies the metadata by which NestJS and other libraries recognise methods. */

/** What `reflect-metadata` adds to `Reflect`. It is loaded by `@nestjs/common`. */
export const metadata = Reflect as unknown as {
  getMetadataKeys(target: object): unknown[];
  getMetadata(key: unknown, target: object): unknown;
  hasMetadata(key: unknown, target: object): boolean;
  defineMetadata(key: unknown, value: unknown, target: object): void;
};

/**
 * Copies the name and metadata of `from` to `to`. Decorators below the one that replaces
 * `from` attached the metadata, such as the route. Those above attach theirs to `to` itself.
 */
export function copyIdentity(from: object, to: object): void {
  for (const key of ["name", "length"]) {
    Object.defineProperty(to, key, Object.getOwnPropertyDescriptor(from, key)!);
  }
  for (const key of metadata.getMetadataKeys(from)) {
    metadata.defineMetadata(key, metadata.getMetadata(key, from), to);
  }
}
