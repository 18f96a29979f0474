/** Builds DOM elements, and updates the page without losing focus or selection. */

/** What an element may contain. Strings become text, and never markup. */
export type Child = Node | string | false | undefined;

/** The element with that `id`. */
export function byId<T extends HTMLElement = HTMLElement>(id: string): T {
  return document.getElementById(id) as T;
}

/** Creates an HTML element. Attributes whose value is `false` are left out. */
export function make(
  name: string,
  attributes: Record<string, string | boolean | undefined> = {},
  ...children: Child[]
): HTMLElement {
  const element = document.createElement(name);
  setAll(element, attributes);
  element.append(...present(children));
  return element;
}

/** Creates an SVG element. */
export function draw(
  name: string,
  attributes: Record<string, string | number>,
  ...children: Child[]
): SVGElement {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  setAll(element, attributes);
  element.append(...present(children));
  return element;
}

function setAll(element: Element, attributes: Record<string, unknown>): void {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined && value !== false) {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
}

function present(children: readonly Child[]): (Node | string)[] {
  return children.filter((child) =>
    child !== undefined && child !== false && child !== ""
  ) as (Node | string)[];
}

/**
 * Sets the children of `parent`. Existing elements are updated in place, so that they
 * keep their focus and selection. Elements are matched by `id` if they have one, and
 * otherwise by position.
 */
export function fill(parent: Element, ...children: Child[]): void {
  const wanted = present(children).map((child) =>
    typeof child === "string" ? new Text(child) : child
  );
  // Remove the elements that are gone first, so that those after them need not move.
  const ids = new Set(wanted.map((child) => (child as Element).id));
  for (const old of [...parent.children]) {
    if (old.id !== "" && !ids.has(old.id)) old.remove();
  }
  for (const [i, child] of wanted.entries()) {
    const here = parent.childNodes[i] ?? null;
    const id = child instanceof Element ? child.id : "";
    const old = id === "" ? here : document.getElementById(id);
    if (old === null || old.nodeName !== child.nodeName) {
      parent.insertBefore(child, here);
      continue;
    }
    // An element loses the focus when it moves, so move the others around it.
    if (old.parentNode === parent && old.contains(document.activeElement)) {
      while (parent.childNodes[i] !== old) {
        parent.append(parent.childNodes.item(i));
      }
    } else if (old !== here) parent.insertBefore(old, here);
    update(old, child);
  }
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

function update(old: Node, wanted: Node): void {
  if (!(old instanceof Element && wanted instanceof Element)) {
    if (old.nodeValue !== wanted.nodeValue) old.nodeValue = wanted.nodeValue;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  fill(old, ...wanted.childNodes);
}
