// Who causes the load: the clients of all nodes, the busiest prefixes, and slow calls.

import { call } from "../calls.js";
import { nearest } from "../cluster.js";
import { h } from "../dom.js";
import { folderLink, keyLink } from "../folders.js";
import { bytes, count, duration, number, rounded, time, toBase64 } from "../format.js";
import { code, dim, empty, note, panel, table } from "../parts.js";
import { Report } from "../report.js";

const report = new Report(3000, () => call(nearest(), "activity"));

/** @param {ActiveKeys | null} keys */
function keysCell(keys) {
  if (!keys) return dim("–");
  if (keys.hidden) return dim("Keys that you may not read");
  if (!keys.text) return dim("Other keys");
  // Unlike the page, the server also escapes quotes.
  const base64 = toBase64(keys.text.replaceAll('\\"', '"'));
  return keys.is_prefix ? folderLink("keys", base64) : keyLink(base64);
}

/** @type {(client: { user: string, address: string }, ...details: string[]) => Child} */
const who = ({ user, address }, ...details) => [
  user && [h("b", {}, user), " "],
  address ? code(address) : "Other clients",
  h("p.dim", {}, details.filter(Boolean).join(" · ")),
];

/** @param {CallActivity} call */
const stages = (call) => call.stages.map((stage) => `${stage.name} ${duration(stage.duration_ms)}`).join(", ");

/** @param {CallActivity | null} call */
const oldest = (call) => (call ? [duration(call.duration_ms), h("p.dim", {}, call.method)] : dim("–"));

/** @param {ClientActivity[]} clients */
const clientTable = (clients) =>
  table(clients, "No client is active.", [
    [
      "Client",
      (row) => who(row, row.agent, `${row.api} API`, `${count(row.open_connections, "connection")} to ${row.node}`),
    ],
    ["Mostly on", (row) => keysCell(row.busiest_prefix)],
    ["Oldest call", (row) => oldest(row.oldest_call)],
    ["Calls/s", (row) => rounded(row.calls_per_second), "number"],
    ["Reads/s", (row) => rounded(row.reads_per_second), "number"],
    ["Writes/s", (row) => rounded(row.writes_per_second), "number"],
    ["Traffic/s", (row) => bytes(row.received_bytes_per_second + row.sent_bytes_per_second), "number"],
    ["Watches", (row) => number(row.watches), "number"],
    ["Leases", (row) => number(row.leases), "number"],
  ]);

/** @param {ActivityResponse} answer */
function panels({ clients, clients_total, prefixes, slow_calls, missing }) {
  const more = clients_total - clients.length;
  const busiest = table(prefixes, "No key is read or written.", [
    ["Prefix", (row) => keysCell(row.keys)],
    ["Reads/s", (row) => rounded(row.reads_per_second), "number"],
    ["Writes/s", (row) => rounded(row.writes_per_second), "number"],
  ]);
  const slow = table(slow_calls, "No call was slow.", [
    ["Time", (row) => time(row.end_time), "tight"],
    ["Client", (row) => who(row, `${row.api} API`, row.node)],
    ["Call", (row) => [row.call.method, h("p.dim", {}, stages(row.call))]],
    ["Key", (row) => keysCell(row.call.keys)],
    ["Took", (row) => duration(row.call.duration_ms), "number"],
  ]);
  return [
    h(
      "div.stack",
      {},
      missing.map(({ name, problem }) => note("warn", `${name} ${problem}`)),
    ),
    panel(
      "Clients",
      "The last 10 seconds",
      clientTable(clients),
      more > 0 && empty(`${number(more)} more are less busy.`),
    ),
    panel("Busiest prefixes", "From a sample", busiest),
    panel("Slow calls", "The newest first", slow),
  ];
}

/** @type {View} */
export const activity = {
  title: "Activity",
  refresh: ({ monitor }) => monitor && report.refresh(),
  render: ({ monitor }) => (monitor ? report.render(panels) : empty("The activity needs the role monitor.")),
};
