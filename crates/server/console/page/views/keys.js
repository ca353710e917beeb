// Browses the keys as folders, a page at a time, and follows their changes.

import { call } from "../calls.js";
import { nameOf, withData } from "../cluster.js";
import { h, redraw } from "../dom.js";
import { crumbs, folderLink, KEY_CHARS_MAX, keyLink, parameter, prefixField } from "../folders.js";
import {
  bytes,
  cut,
  duration,
  fromBase64,
  indentedJson,
  keyText,
  number,
  since,
  toBase64,
  visible,
} from "../format.js";
import { button, caveat, code, dim, empty, panel, table } from "../parts.js";
import { Report } from "../report.js";

const PREVIEW_BYTES = 120;
const VALUE_BYTES = 64 * 1024;
/** How long a changed key stays marked. */
const MARK_MS = 3000;

/** The address from which the prefix was taken. */
let followed = "";
addEventListener("hashchange", () => (followed = ""));
let prefix = "";
/**
 * The first key of each page after the first, up to the one that is shown.
 * @type {string[]}
 */
let starts = [];
/** The key whose value is open; empty if none is. */
let opened = "";
let isRaw = false;

/** @typedef {Key & { value?: Value, changedAt: number }} Row */

/** @type {Report<{ node: string, folders: string[], rows: Row[], next: string, partial?: boolean }>} */
const page = new Report(1000, async () => {
  const [node, before] = [withData(), page.data?.rows];
  const { folders, keys, next, partial } = await call(node, "keys", { prefix, start: starts.at(-1) ?? "" }, 6000);
  /** @type {Row[]} */
  const rows = keys.map((key) => {
    const old = before?.find((row) => row.key === key.key);
    if (old?.version === key.version) return { ...old, ...key };
    return { ...key, changedAt: before ? Date.now() : 0 };
  });
  // An answer ends early after large values. The other rows get theirs in the next turns.
  const lacking = rows.filter((row) => !row.value).sort((one, other) => one.changedAt - other.changedAt);
  if (lacking.length > 0) {
    const { values } = await call(
      node,
      "values",
      { keys: lacking.map((row) => row.key), bytes_max: PREVIEW_BYTES },
      6000,
    );
    lacking.forEach((row, index) => (row.value = values[index] ?? undefined));
  }
  return { node, folders, rows, next, partial };
});

/** @type {Report<{ value: Value | null, text: string, json?: string }>} */
const detail = new Report(1000, async () => {
  const listed = page.data?.rows.find((row) => row.key === opened);
  if (detail.data && listed && detail.data.value?.version === listed.version) return detail.data;
  const [value = null] = (await call(withData(), "values", { keys: [opened], bytes_max: VALUE_BYTES }, 6000)).values;
  const text = fromBase64(value?.beginning ?? "");
  const json = indentedJson(text);
  return { value, text: visibleLines(text), json: json && visibleLines(json) };
});

/** @param {string} text */
const visibleLines = (text) => text.split("\n").map(visible).join("\n");

function followAddress() {
  if (location.hash === followed) return;
  followed = location.hash;
  prefix = toBase64(parameter("prefix"));
  turnTo([]);
  if (parameter("key")) toggle(toBase64(parameter("key")));
}

function toggleRaw() {
  isRaw = !isRaw;
  redraw();
}

/** @param {string[]} next */
function turnTo(next) {
  [starts, opened] = [next, ""];
  page.restart();
}

/** @param {string} key */
function toggle(key) {
  opened = opened === key ? "" : key;
  detail.restart();
}

function openValue() {
  const content = detail.render(({ value, text, json }) => {
    if (!value) return empty("The key does not exist any more.");
    const part = value.size > VALUE_BYTES ? `The first ${bytes(VALUE_BYTES)} of ` : "";
    return [
      h("pre", { tabindex: 0 }, new Text(isRaw ? text : (json ?? text))),
      h(
        "div.line",
        {},
        dim(`${part}${bytes(value.size)} · version ${value.version}`),
        keyLink(opened, "Link"),
        json && h("button.link", { onclick: toggleRaw }, isRaw ? "Format JSON" : "Show as stored"),
      ),
    ];
  });
  return h("div.value.stack", { role: "region", "aria-label": "Value" }, content);
}

/** @param {Row} row */
function keyCell({ key, changedAt }) {
  const attributes = { "data-key": key, "aria-expanded": String(key === opened), onclick: () => toggle(key) };
  const name = code(cut(keyText(key), key === opened ? Infinity : KEY_CHARS_MAX));
  return [h("button.link", attributes, name), since(changedAt) < MARK_MS && h("span.tag", {}, "changed")];
}

/** @param {Row} row */
function valueCell({ key, value }) {
  if (key === opened) return openValue();
  if (!value) return dim("…");
  return h("code.preview", {}, fromBase64(value.beginning), value.size > PREVIEW_BYTES && "…");
}

/** @param {{ folders: string[], rows: Row[], next: string }} listed */
function listing({ folders, rows, next }) {
  const links = folders.map((folder) => h("li", {}, folderLink("keys", folder)));
  const list = h("ul.folders", { "aria-label": "Folders", hidden: links.length === 0 }, links);
  if (rows.length === 0 && links.length > 0) return list;

  const nothing = prefix ? "No key has this prefix." : "There are no keys.";
  return [
    list,
    table(
      rows,
      next ? "This page has only deleted keys." : nothing,
      [
        ["Key", keyCell],
        ["Value", valueCell],
        ["Size", (row) => (row.value ? bytes(row.value.size) : dim("…")), "number"],
        ["Writes", (row) => number(row.writes), "number"],
        ["Expires in", (row) => (row.ttl_ms === null ? dim("–") : duration(row.ttl_ms)), "number"],
      ],
      (row) => row.key,
    ),
  ];
}

/** @param {StatusResponse} status */
function behind({ members }) {
  const name = page.data && nameOf(page.data.node);
  const isBehind = members.some((member) => member.name === name && !["running", "streaming"].includes(member.state));
  return isBehind && caveat(`${name} is not up to date, so these keys may be old.`);
}

/** @type {View} */
export const keys = {
  title: "Keys",
  refresh() {
    followAddress();
    void page.refresh();
    if (opened) void detail.refresh();
  },
  render(overview) {
    const next = page.data?.next;
    return panel(
      "Keys",
      [page.data && `Follows changes on ${nameOf(page.data.node)}`, folderLink("usage", prefix, "Sizes")],
      h(
        "div.toolbar",
        {},
        prefixField("keys"),
        button("Previous", () => turnTo(starts.slice(0, -1)), starts.length === 0),
        h("button", { "aria-disabled": String(!next), onclick: () => next && turnTo([...starts, next]) }, "Next"),
      ),
      crumbs("keys"),
      h(
        "div.keys.stack",
        {},
        page.render(listing),
        page.data?.partial && empty("Only the keys that you may read are listed."),
        behind(overview.status),
      ),
    );
  },
};
