/** Polls for a condition that no event announces. */

/**
 * Resolves once `isDone` returns a truthy value, and rejects after `limitMs`.
 *
 * @param condition Completes the failure message "Timed out while waiting until …".
 */
export async function until(
  condition: string,
  isDone: () => unknown,
  limitMs = 40_000,
): Promise<void> {
  const deadline = performance.now() + limitMs;
  // Back off gradually, because many tests poll concurrently and may share two cores.
  for (
    let pauseMs = 2;
    !await isDone();
    pauseMs = Math.min(pauseMs * 1.3, 20)
  ) {
    if (performance.now() > deadline) {
      throw new Error(
        `Timed out after ${limitMs} ms while waiting until ${condition}`,
      );
    }
    await new Promise((done) => setTimeout(done, pauseMs));
  }
}
