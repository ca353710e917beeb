// The pieces of which the views are made.

import { h } from "./dom.js";
import { bytes, number } from "./format.js";

/** A longer table is cut, so that the page stays quick. */
const ROWS_MAX = 500;
const MEANINGS = { good: "fine", warn: "warning", bad: "failure", plain: "note" };

/**
 * Each tone has its own shape, so that nothing depends on colour.
 * @param {Tone} tone
 */
export const icon = (tone) => h(`span.icon.${tone}`, { role: "img", "aria-label": MEANINGS[tone] });

/** @type {(tone: Tone, text: Child) => HTMLElement} */
export const state = (tone, text) => h("span.state", {}, icon(tone), text);

/** @type {(tone: Tone, ...text: Child[]) => HTMLElement} */
export const note = (tone, ...text) => h(`p.note.${tone}`, {}, icon(tone), h("span", {}, text));

/**
 * A warning that appears above its siblings. It is their last in the document, so that they keep their focus when it comes.
 * @param {string} text
 */
export const caveat = (text) => h("div.caveat", {}, note("warn", text));

/** @param {Child[]} text */
export const empty = (...text) => h("p.empty", {}, text);

/** @param {Child} text */
export const code = (text) => h("code", {}, text);

/** @param {Child} text */
export const dim = (text) => h("span.dim", {}, text);

/** @param {number | null | undefined} value In bytes, if it is known. */
export const size = (value) => (typeof value === "number" ? bytes(value) : "–");

/** @type {(text: string, onclick: () => void, disabled?: boolean) => HTMLElement} */
export const button = (text, onclick, disabled = false) => h("button", { type: "button", onclick, disabled }, text);

/** @type {(title: string, aside: Child, ...content: Child[]) => HTMLElement} */
export function panel(title, aside, ...content) {
  const head = h("div.head", {}, h("h2", {}, title), h("div.aside", {}, aside));
  return h("section.panel", { "aria-label": title }, head, content);
}

/** @type {(label: string, value: Child, detail: Child) => HTMLElement} */
export const fact = (label, value, detail) =>
  h("div.fact", {}, h("dt", {}, label), h("dd.figure", {}, value), h("dd.dim", {}, detail));

/**
 * On a narrow screen, each row becomes a block with a label for each cell.
 * @template Row
 * @param {Row[]} rows
 * @param {Child} ifEmpty
 * @param {[title: string, cell: (row: Row) => Child, style?: "number" | "tight"][]} columns
 * @param {(row: Row) => string} [keyOf] Lets a row keep its focus and scrolling when others appear above it.
 */
export function table(rows, ifEmpty, columns, keyOf) {
  if (rows.length === 0) return empty(ifEmpty);
  const heads = columns.map(([title, , style]) => h("th", { scope: "col", class: style }, title));
  /** @param {Row} row */
  const cells = (row) =>
    columns.map(([title, cell, style]) => h("td", { class: style, "data-label": title }, h("div", {}, cell(row))));
  const body = rows.slice(0, ROWS_MAX).map((row) => h("tr", { "data-key": keyOf?.(row) }, cells(row)));
  return [
    h("table", {}, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, body)),
    rows.length > ROWS_MAX && empty(`${number(rows.length - ROWS_MAX)} more are not shown.`),
  ];
}

/** @type {(label: string, attributes: Parameters<typeof h>[1]) => HTMLElement} */
export const field = (label, attributes) =>
  h(
    "label.field",
    {},
    label,
    h("input", { autocomplete: "off", autocapitalize: "none", spellcheck: "false", ...attributes }),
  );

/** @param {Event} event */
export const typed = (event) => /** @type {HTMLInputElement} */ (event.target).value;
