/** Reads and copies the metadata by which NestJS and other libraries recognise methods. */

/** The functions that `reflect-metadata` adds to `Reflect`. `@nestjs/common` loads that package. */
export const reflectMetadata = Reflect as unknown as {
  getMetadataKeys(target: object): unknown[];
  getMetadata(key: unknown, target: object): unknown;
  hasMetadata(key: unknown, target: object): boolean;
  defineMetadata(key: unknown, value: unknown, target: object): void;
};

/**
 * Copies the name, length and metadata of a method to the wrapper that replaces it. NestJS and
 * later decorators see only the wrapper, so what earlier decorators have attached, such as the
 * route, would otherwise be lost.
 */
export function copyNameAndMetadata(from: object, to: object): void {
  for (const key of ["name", "length"]) {
    Object.defineProperty(to, key, Object.getOwnPropertyDescriptor(from, key)!);
  }
  for (const key of reflectMetadata.getMetadataKeys(from)) {
    reflectMetadata.defineMetadata(
      key,
      reflectMetadata.getMetadata(key, from),
      to,
    );
  }
}
