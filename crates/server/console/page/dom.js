// Builds elements, and updates the page in place, so that focus, selection and scrolling survive each second.

import { visible } from "./format.js";

const HANDLERS = /** @type {const} */ (["onclick", "oninput", "onsubmit"]);

/**
 * A string always becomes text, and never markup.
 * @param {string} selector The tag, followed by classes: `p.note.bad`.
 * @param {Record<string, string | number | boolean | undefined | ((event: Event) => void)>} [attributes]
 * @param {Child[]} children
 */
export function h(selector, attributes = {}, ...children) {
  const [tag = "", ...classes] = selector.split(".");
  const element = document.createElement(tag);
  if (classes.length > 0) element.className = classes.join(" ");
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Object.assign(element, { [name]: value });
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...nodes(children));
  return element;
}

/**
 * @param {Child} child
 * @returns {Node[]}
 */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child === false || child === null || child === undefined || child === "") return [];
  return [child instanceof Node ? child : new Text(visible(String(child)))];
}

/**
 * Gives `parent` these children. An element is replaced only if its tag or its `data-key` differs. One with a
 * `data-key` stays while others come and go before it.
 * @param {Element} parent
 * @param {Child} children
 */
export function update(parent, children) {
  const wanted = nodes(children);
  const keys = new Set(wanted.map(keyOf));
  const kept = new Set([...parent.childNodes].map(keyOf).filter((key) => key !== undefined && keys.has(key)));
  wanted.forEach((next, index) => {
    let old = parent.childNodes[index];
    while (old && kept.has(keyOf(next)) && keyOf(old) !== keyOf(next)) {
      kept.delete(keyOf(old));
      old.remove();
      old = parent.childNodes[index];
    }
    kept.delete(keyOf(next));
    if (!old || kept.has(keyOf(old))) parent.insertBefore(next, old ?? null);
    else if (old instanceof Text && next instanceof Text) {
      if (old.data !== next.data) old.data = next.data;
    } else if (old instanceof HTMLElement && next instanceof HTMLElement && isSame(old, next)) adopt(old, next);
    else old.replaceWith(next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** @param {Node} node */
const keyOf = (node) => (node instanceof HTMLElement ? node.dataset.key : undefined);

/** @type {(old: HTMLElement, next: HTMLElement) => boolean} */
const isSame = (old, next) => old.tagName === next.tagName && old.dataset.key === next.dataset.key;

/**
 * @param {HTMLElement} old
 * @param {HTMLElement} next
 */
function adopt(old, next) {
  for (const name of old.getAttributeNames()) {
    // The user opens and closes a `details`.
    if (!next.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const name of HANDLERS) Object.assign(old, { [name]: next[name] });
  // The chart library owns the children of a plot.
  if (!old.classList.contains("plot")) update(old, [...next.childNodes]);
}

/** Emits `change` when the page must be drawn again. */
export const changes = new EventTarget();

export function redraw() {
  changes.dispatchEvent(new Event("change"));
}
