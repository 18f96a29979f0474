/** Replaces AsyncDisposableStack, which Node 20 doesn't have. */

/** Collects the resources that a test opens, and disposes of them in reverse order. */
export class Closing implements AsyncDisposable {
  readonly #opened: AsyncDisposable[] = [];

  /** Adds a resource, and returns it. */
  use<T extends AsyncDisposable>(opened: T): T {
    this.#opened.push(opened);
    return opened;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const opened of this.#opened.splice(0).reverse()) {
      await opened[Symbol.asyncDispose]();
    }
  }
}
