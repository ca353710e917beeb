// Slots, subscriptions and prepared transactions, which only the primary describes.

import { call } from "../calls.js";
import { primary } from "../cluster.js";
import { h } from "../dom.js";
import { bytes, duration, list, number, position } from "../format.js";
import { code, dim, panel, state, table } from "../parts.js";
import { Report } from "../report.js";

const slots = new Report(3000, () => call(primary(), "slots"));
const subscriptions = new Report(3000, () => call(primary(), "subscriptions"));
const prepared = new Report(3000, () => call(primary(), "prepared"));

/** @type {Record<string, Tone>} */
const TONES = { reserved: "good", lost: "bad", streaming: "good", copying: "plain", paused: "plain", stopped: "bad" };
/** @param {string} word */
const condition = (word) => state(TONES[word] ?? "warn", word);

/** @param {Calls["slots"]} answer */
const slotTable = ({ slots }) =>
  table(slots, "There are no slots.", [
    ["Name", (slot) => h("b", {}, slot.name)],
    ["Kind", (slot) => slot.kind],
    ["Consumer", (slot) => (slot.active ? slot.active_by : dim(`none for ${duration(slot.idle_ms)}`))],
    ["WAL", (slot) => condition(slot.wal_status), "tight"],
    ["Confirmed", (slot) => code(position(slot.confirmed)), "tight"],
    ["Retained", (slot) => bytes(slot.retained_bytes), "number"],
  ]);

/** @param {Calls["subscriptions"]} answer */
const subscriptionTable = ({ subscriptions }) =>
  table(subscriptions, "There are no subscriptions.", [
    ["Name", (row) => h("b", {}, row.name)],
    ["Source", (row) => list(row.source.endpoints, 3)],
    ["State", (row) => [condition(row.state), row.reason && h("p.dim", {}, row.reason)]],
    ["Lag", (row) => bytes(row.lag_bytes), "number"],
    ["Commits", (row) => number(row.applied_commits), "number"],
    ["Conflicts", (row) => number(row.conflicts), "number"],
    ["Dropped", (row) => number(row.dropped_changes), "number"],
  ]);

/** @param {Calls["prepared"]} answer */
const preparedTable = ({ transactions }) =>
  table(transactions, "No transaction is prepared.", [
    ["Global id", (row) => code(row.global_id)],
    ["User", (row) => row.user || dim("–")],
    ["Age", (row) => duration(row.age_ms), "number"],
    ["Writes", (row) => number(row.writes), "number"],
    ["Reads", (row) => number(row.reads), "number"],
  ]);

/** @type {View} */
export const consumers = {
  title: "Consumers",
  refresh: () => [slots, subscriptions, prepared].forEach((report) => report.refresh()),
  render: () => [
    panel("Slots", "WAL that is kept for a consumer", slots.render(slotTable)),
    panel("Subscriptions", "Keys that come from other clusters", subscriptions.render(subscriptionTable)),
    panel("Prepared transactions", "They hold locks until they are finished", prepared.render(preparedTable)),
  ],
};
