// What takes the space: the folders below a prefix, the largest values, and the disk of each node.

import { call } from "../calls.js";
import { nearest, withData } from "../cluster.js";
import { h } from "../dom.js";
import { crumbs, folderLink, grantedFolders, keyLink, parameter, prefixField } from "../folders.js";
import { amountText, bytes, toBase64 } from "../format.js";
import { code, dim, empty, panel, size, table } from "../parts.js";
import { Report } from "../report.js";

const HOLDERS_MAX = 3;

let prefix = "";
// An estimate is more work for a node than any other call of the page.
const keys = new Report(30_000, () => call(withData(), "usage", { prefix }));
const nodes = new Report(30_000, () => call(nearest(), "disks"));

/** @param {DataAmount} amount */
const stored = (amount) => amount.bytes + amount.history_bytes;

/** @param {Calls["usage"]} answer */
function partTable({ parts, other, total }) {
  const rows = parts.map(({ name, amount }) => {
    const isFolder = name !== prefix && atob(name).endsWith("/");
    return { label: isFolder ? folderLink("usage", name) : keyLink(name), amount };
  });
  if (stored(other) > 0) rows.push({ label: dim("Other names"), amount: other });
  if (rows.length > 0) rows.push({ label: h("b", {}, "Total"), amount: total });

  /** @param {DataAmount} amount */
  const share = (amount) => h("progress", { value: stored(amount), max: stored(total), "aria-label": "Share" });
  return [
    table(rows, prefix ? "No key has this prefix." : "There are no keys.", [
      ["Name", (row) => row.label],
      ["Share", (row) => share(row.amount), "tight"],
      ["Keys", (row) => amountText(row.amount, "keys"), "number"],
      ["Live", (row) => amountText(row.amount, "bytes"), "number"],
      ["History", (row) => amountText(row.amount, "history_bytes"), "number"],
    ]),
    total.estimated && empty("~ marks an estimate; ", code("understudy usage --exact"), " counts."),
  ];
}

/** @param {Calls["usage"]} answer */
const largest = ({ largest_values, total }) =>
  panel(
    "Largest values",
    total.estimated && "of those that were read",
    table(largest_values, "There are no values.", [
      ["Key", (value) => keyLink(value.key)],
      ["Size", (value) => bytes(value.bytes), "number"],
    ]),
  );

/** @param {MemberUsage} node */
function holders({ name, problem, wal_holders }) {
  if (problem) return dim(`${name} ${problem}; this is its last report`);
  const shown = wal_holders.slice(0, HOLDERS_MAX);
  return shown.map((holder, index) => [index > 0 && ", ", holder.name, " ", dim(bytes(holder.bytes))]);
}

/** @param {Calls["disks"]} answer */
const nodeTable = ({ nodes }) =>
  table(nodes, "This node knows no members yet.", [
    ["Node", (node) => h("b", {}, node.name)],
    ["WAL kept for", holders],
    ["Live", (node) => amountText(node.usage?.data, "bytes"), "number"],
    ["History", (node) => amountText(node.usage?.data, "history_bytes"), "number"],
    ["Store", (node) => size(node.usage?.store_bytes), "number"],
    ["WAL", (node) => size(node.usage?.wal_bytes), "number"],
    ["Free", (node) => size(node.disk_free_bytes), "number"],
  ]);

/** @type {View} */
export const usage = {
  title: "Usage",
  refresh(overview) {
    if (overview.monitor) void nodes.refresh();
    const wanted = toBase64(parameter("prefix"));
    if (grantedFolders(overview, wanted)) return;
    if (wanted !== prefix) {
      prefix = wanted;
      keys.restart();
    }
    void keys.refresh();
  },
  render(overview) {
    const wanted = toBase64(parameter("prefix"));
    const granted = grantedFolders(overview, wanted);
    const usage = granted ? undefined : keys.data;
    const aside = [usage && `Before compression, on ${usage.answered_by}`, folderLink("keys", wanted, "Browse")];
    const toolbar = h("div.toolbar", {}, prefixField("usage"));
    const folders = panel(
      "Folders",
      aside,
      toolbar,
      crumbs("usage"),
      h("div.stack", {}, granted ?? keys.render(partTable)),
    );
    return [
      h("div.split", {}, folders, usage && largest(usage)),
      overview.monitor ? panel("Disks", null, nodes.render(nodeTable)) : empty("The disks need the role monitor."),
    ];
  },
};
