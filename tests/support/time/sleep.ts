/** Lets real time pass. To wait for something to happen, use an event or `until()` instead. */

/** Resolves after `ms` milliseconds. */
export function sleep(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
