/** Ignores the rest of a double click or double tap whose first click has moved the page. */

/** A click or tap that follows the previous one within this time is part of the same gesture. */
const DOUBLE_CLICK_MS = 500;

/**
 * A click can scroll the page, or open or close a dialog. The second click of a double click would
 * then hit something that the user hasn't seen yet, such as the button that confirms a release. From
 * now on, no handler gets such a click.
 */
export function ignoreDoubleClicksOnMovedPage(): void {
  let lastClickAt = -Infinity;
  /** Whether the page has moved since the last click that was not ignored. */
  let hasMoved = () => false;
  const handleEvent = (event: MouseEvent) => {
    // A click that comes from the keyboard has a count of 0.
    const { type, timeStamp, detail: clicks } = event;
    if (clicks === 0) return;
    // The count respects the user's double-click speed, but a browser need not count taps in it, so
    // we also compare the times.
    const isRepeated = clicks > 1 || timeStamp - lastClickAt < DOUBLE_CLICK_MS;
    if (type === "click") lastClickAt = timeStamp;
    if (isRepeated && hasMoved()) {
      event.preventDefault();
      event.stopPropagation();
    } else if (type === "click") {
      hasMoved = createMovementTest(event);
    }
  };
  // We cancel `mousedown` too, because it would move the focus or select text.
  document.addEventListener("mousedown", handleEvent, { capture: true });
  document.addEventListener("click", handleEvent, { capture: true });
}

/**
 * Remembers the element under the pointer. Returns a function that tests whether that element has
 * since moved, disappeared or been covered.
 */
function createMovementTest({ clientX, clientY }: MouseEvent): () => boolean {
  const findElement = () => document.elementFromPoint(clientX, clientY);
  const element = findElement();
  const measureTop = () => element?.getBoundingClientRect().top;
  const top = measureTop();
  return () => findElement() !== element || measureTop() !== top;
}
