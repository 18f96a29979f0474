/** Builds DOM elements, and updates the page without losing focus or selection. */

/** What an element may contain. Strings become text, and never markup. */
export type Child = Node | string | false | undefined;

export function byId<T extends HTMLElement = HTMLElement>(id: string): T {
  return document.getElementById(id) as T;
}

/** Creates an HTML element. Attributes whose value is `false` are left out. */
export function createElement(
  name: string,
  attributes: Record<string, string | boolean | undefined> = {},
  ...children: Child[]
): HTMLElement {
  const element = document.createElement(name);
  setAttributes(element, attributes);
  element.append(...withoutEmptyChildren(children));
  return element;
}

/** Creates an SVG element. */
export function createSvgElement(
  name: string,
  attributes: Record<string, string | number>,
  ...children: Child[]
): SVGElement {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  setAttributes(element, attributes);
  element.append(...withoutEmptyChildren(children));
  return element;
}

function setAttributes(
  element: Element,
  attributes: Record<string, unknown>,
): void {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
}

function withoutEmptyChildren(children: readonly Child[]): (Node | string)[] {
  return children.filter((child) =>
    child !== undefined && child !== false && child !== ""
  ) as (Node | string)[];
}

/**
 * Sets the children of `parent`. Existing elements are updated in place, so that they
 * keep their focus and selection. Elements are matched by `id` if they have one, and
 * otherwise by position.
 */
export function patchChildren(parent: Element, ...children: Child[]): void {
  const wanted = withoutEmptyChildren(children).map((child) =>
    typeof child === "string" ? new Text(child) : child
  );
  // Remove the elements that are gone first, so that those after them need not move.
  const ids = new Set(wanted.map((child) => (child as Element).id));
  for (const existing of [...parent.children]) {
    if (existing.id !== "" && !ids.has(existing.id)) existing.remove();
  }
  for (const [i, child] of wanted.entries()) {
    const nodeAtPosition = parent.childNodes[i] ?? null;
    const id = child instanceof Element ? child.id : "";
    const existing = id === "" ? nodeAtPosition : document.getElementById(id);
    if (existing === null || existing.nodeName !== child.nodeName) {
      parent.insertBefore(child, nodeAtPosition);
      continue;
    }
    // An element loses the focus when it is moved. So leave the focused element in place, and move
    // the nodes before it to the end instead.
    if (
      existing.parentNode === parent &&
      existing.contains(document.activeElement)
    ) {
      while (parent.childNodes[i] !== existing) {
        parent.append(parent.childNodes.item(i));
      }
    } else if (existing !== nodeAtPosition) {
      parent.insertBefore(existing, nodeAtPosition);
    }
    patchNode(existing, child);
  }
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

function patchNode(existing: Node, wanted: Node): void {
  if (!(existing instanceof Element && wanted instanceof Element)) {
    if (existing.nodeValue !== wanted.nodeValue) {
      existing.nodeValue = wanted.nodeValue;
    }
    return;
  }
  for (const { name } of [...existing.attributes]) {
    if (!wanted.hasAttribute(name)) existing.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (existing.getAttribute(name) !== value) {
      existing.setAttribute(name, value);
    }
  }
  patchChildren(existing, ...wanted.childNodes);
}
