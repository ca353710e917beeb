// The settings of the cluster, which an admin can change, and those of one server.

import { changeSetting } from "../actions.js";
import { call } from "../calls.js";
import { nearest } from "../cluster.js";
import { h, redraw } from "../dom.js";
import { code, dim, field, note, panel, table, typed } from "../parts.js";
import { Report } from "../report.js";

const report = new Report(5000, () => call(nearest(), "settings"));
let filter = "";

/**
 * @param {Setting[]} settings
 * @param {boolean} mayChange
 */
function settingTable(settings, mayChange) {
  const rows = settings.filter(({ name, doc }) => `${name} ${doc}`.toLowerCase().includes(filter.toLowerCase()));
  /** @param {Setting} setting */
  const value = ({ value, origin, pending_restart, problem }) => [
    value ? code(value) : dim("(empty)"),
    origin !== "default" && h("p.dim", {}, origin === "cluster" ? "not the default" : `from ${origin}`),
    pending_restart && note("warn", "changes at the next start"),
    problem && note("warn", problem),
  ];
  /** @param {Setting} setting */
  const change = (setting) =>
    mayChange &&
    h(
      "button",
      { "aria-label": `Change ${setting.name}`, onclick: () => changeSetting(setting, () => report.reload()) },
      "Change…",
    );
  const content = table(rows, "No setting matches.", [
    ["Setting", ({ name, doc }) => [h("b", {}, name), h("p.dim", {}, `${doc}.`)]],
    ["Value", value],
    ["", change, "number"],
  ]);
  return h("div.settings", {}, content);
}

/** @type {View} */
export const settings = {
  title: "Settings",
  refresh: () => report.refresh(),
  render: ({ may_change }) =>
    report.render(({ settings, answered_by }) => {
      /** @param {string} scope */
      const of = (scope) => settings.filter((setting) => setting.scope === scope);
      const oninput = (/** @type {Event} */ event) => ((filter = typed(event)), redraw());
      return [
        h("div.toolbar", {}, field("Filter", { type: "search", value: filter, oninput })),
        panel("Cluster settings", "The same on all members", settingTable(of("cluster"), may_change)),
        panel(
          `Server settings of ${answered_by}`,
          "From its file, environment and flags",
          settingTable(of("server"), false),
        ),
      ];
    }),
};
