// The prefix that a view shows. It is part of the address, as in `#keys?prefix=shop/`, so that links and the back button work.

import { h, redraw } from "./dom.js";
import { cut, keyText, toBase64, visible } from "./format.js";
import { code, empty, field, typed } from "./parts.js";

export const KEY_CHARS_MAX = 160;
const CRUMBS_MAX = 12;

/** An input keeps what was typed, so it is replaced whenever a link changes the prefix. */
let visits = 0;
addEventListener("hashchange", () => (visits += 1));

/**
 * The text of a parameter, with the escapes of `toBase64`.
 * @param {"prefix" | "key"} name
 */
export const parameter = (name) => new URLSearchParams(location.hash.replace(/^[^?]*/, "")).get(name) ?? "";

/** @type {(view: string, parameters: Record<string, string>) => string} */
const address = (view, parameters) => `#${view}?${new URLSearchParams(parameters).toString().replaceAll("%2F", "/")}`;

/** @param {string} base64 */
const escaped = (base64) => visible(keyText(base64));

/** @param {string} base64 */
const shortName = (base64) => code(cut(keyText(base64), KEY_CHARS_MAX));

/** @type {(view: string, base64: string, text?: Child) => HTMLElement} */
export const folderLink = (view, base64, text = shortName(base64)) =>
  h("a", { href: address(view, { prefix: escaped(base64) }) }, text);

/** @type {(base64: string, text?: Child) => HTMLElement} */
export const keyLink = (base64, text = shortName(base64)) =>
  h("a", { href: address("keys", { prefix: escaped(base64), key: escaped(base64) }) }, text);

/**
 * For a user who may read only parts of a prefix, the links to the usage of those. Otherwise nothing.
 * @type {(overview: Overview, base64: string) => Child}
 */
export function grantedFolders({ granted = [] }, base64) {
  const prefix = atob(base64);
  const inside = granted.filter((grant) => atob(grant).startsWith(prefix));
  if (inside.length === 0 || granted.some((grant) => prefix.startsWith(atob(grant)))) return undefined;
  const links = inside.map((grant) => h("li", {}, folderLink("usage", grant)));
  return [h("ul.folders", { "aria-label": "Folders" }, links), empty("You may read only these prefixes.")];
}

/** @param {string} view */
export function prefixField(view) {
  /** @param {Event} event */
  const oninput = (event) => {
    history.replaceState(null, "", address(view, { prefix: typed(event) }));
    redraw();
  };
  const placeholder = "All keys; \\xNN stands for a byte";
  return field("Prefix", { type: "search", value: parameter("prefix"), placeholder, oninput, "data-key": visits });
}

/**
 * Links to the folders in which the prefix lies.
 * @param {string} view
 */
export function crumbs(view) {
  const prefix = atob(toBase64(parameter("prefix")));
  const links = [...prefix.matchAll(/.[^/]*\//gsy)].slice(-CRUMBS_MAX).map(({ 0: name, index }) => {
    return folderLink(view, btoa(prefix.slice(0, index + name.length)), shortName(btoa(name)));
  });
  const items = [folderLink(view, "", "All keys"), ...links].map((link) => h("li", {}, link));
  return h("ul.crumbs", { "aria-label": "Path", hidden: !prefix }, items);
}
