/** Keeps the keyboard focus in a useful place while the page is updated. */

import { byId } from "./dom.ts";

/**
 * Remembers the focused button, and returns a function to call after rendering. If that button is
 * gone by then, or acts on another lock or holder, the function moves the focus to the button's row
 * or to the headline.
 */
export function createFocusRestorer(): () => void {
  const button = document.activeElement;
  if (!(button instanceof HTMLButtonElement)) return () => {};
  const { key, id } = button.dataset;
  const rowButton = button.closest("#rows > li")?.querySelector("button");
  return () => {
    const isSame = button.dataset.key === key && button.dataset.id === id;
    if (isSame && button.checkVisibility() && !button.disabled) return;
    const next = rowButton?.isConnected ? rowButton : byId("head");
    next.focus({ preventScroll: true });
  };
}
