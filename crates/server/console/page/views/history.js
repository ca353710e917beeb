// The timelines as branches, and the decisions of the cluster.

import { call } from "../calls.js";
import { cluster, nearest } from "../cluster.js";
import { h } from "../dom.js";
import { duration, lsn, time } from "../format.js";
import { code, dim, empty, panel, table } from "../parts.js";
import { Report } from "../report.js";

/** Each branch is drawn further to the right, so older timelines go into a table. */
const BRANCHES_MAX = 6;

const report = new Report(3000, () => call(cluster.shown?.node ?? nearest(), "history"));

/** @param {ClusterEvent[]} events The oldest first. */
export const eventTable = (events) =>
  table(events.toReversed(), "Nothing has happened yet.", [
    ["Time", (event) => dim(time(event.time)), "tight"],
    ["Event", (event) => event.text],
  ]);

/**
 * @param {TimelineEntry[]} level
 * @param {TimelineEntry[]} all
 * @returns {Child}
 */
function branches(level, all) {
  /** @param {TimelineEntry} entry */
  const branch = (entry) => {
    const children = all.filter((other) => other.parent === entry.timeline);
    const isCurrent = entry === all.at(-1);
    const origin = entry.parent === 0 ? "begins" : `leaves timeline ${entry.parent}`;
    const text = [
      h(
        "div.line",
        {},
        h("b", {}, `Timeline ${entry.timeline} · ${entry.node}`),
        isCurrent && h("span.tag", {}, "current"),
        entry.outage_ms !== null && h("span.tag.outage", {}, `outage ${duration(entry.outage_ms)}`),
      ),
      h("p", {}, entry.reason),
      h("p.dim", {}, `${time(entry.time)} · ${origin} at `, code(lsn(entry.switch_lsn))),
    ];
    const kind = isCurrent ? ".current" : children.length > 0 ? ".forks" : "";
    return h("li", {}, h(`div.timeline${kind}`, {}, h("span.track"), h("div", {}, text)), branches(children, all));
  };
  return level.length > 0 && h("ul", {}, level.map(branch));
}

/** @param {TimelineEntry[]} timelines */
function picture(timelines) {
  if (timelines.length === 0) return empty("No node has been promoted yet.");
  const [older, recent] = [timelines.slice(0, -BRANCHES_MAX), timelines.slice(-BRANCHES_MAX)];
  const roots = recent.filter((entry) => !recent.some((other) => other.timeline === entry.parent));
  const earlier = table(older.toReversed(), "", [
    ["Timeline", (entry) => `${entry.timeline} · ${entry.node}`, "tight"],
    ["Time", (entry) => time(entry.time), "tight"],
    ["Reason", (entry) => entry.reason],
    ["Outage", (entry) => duration(entry.outage_ms), "number"],
  ]);
  return [
    h("div.timelines", {}, branches(roots, recent)),
    older.length > 0 && h("details", {}, h("summary", {}, `${older.length} earlier`), earlier),
  ];
}

/** @type {View} */
export const history = {
  title: "History",
  refresh: () => report.refresh(),
  render: () =>
    report.render(({ timelines, events }) => [
      panel("Timelines", "Each promotion opens a new one", picture(timelines)),
      panel("Events", "The newest first", events ? eventTable(events) : empty("The events need the role monitor.")),
    ]),
};
