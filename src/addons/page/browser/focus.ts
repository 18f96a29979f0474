/** Keeps the keyboard focus in a useful place while the page is updated. */

import { byId } from "./dom.ts";

/**
 * Remembers the focused element, and returns a function to call after rendering. By then, the
 * element may have moved, be gone, or act on another lock or holder. The function then moves the
 * focus to the header's button for the same lock, or else to the element's row or to the headline.
 */
export function createFocusRestorer(): () => void {
  const focused = document.activeElement;
  if (!(focused instanceof HTMLElement)) return () => {};
  const { key, id } = focused.dataset;
  const rowButton = focused.closest("#rows > li")?.querySelector("button");
  return () => {
    const isSame = focused.dataset.key === key && focused.dataset.id === id;
    const isUsable = focused.checkVisibility() && !focused.matches(":disabled");
    if (isSame && isUsable && focused === document.activeElement) return;
    const next = findHeaderButton(key) ??
      (rowButton?.isConnected ? rowButton : byId("head"));
    // A button in the folded part of the list can have the focus only while that part is open.
    next.closest("details")?.setAttribute("open", "");
    next.focus({ preventScroll: true });
  };
}

function findHeaderButton(key: string | undefined): HTMLElement | undefined {
  const selector = "header [data-key]:not([hidden])";
  return [...document.querySelectorAll<HTMLElement>(selector)]
    .find(({ dataset }) => dataset.key === key);
}
