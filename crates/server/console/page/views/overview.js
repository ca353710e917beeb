// The first view: what may fail, the topology, the charts, the nodes, and what has happened last.

import { isHeard } from "../cluster.js";
import { h } from "../dom.js";
import { amountText, byName, count, duration, list, lsn, number, time } from "../format.js";
import { code, dim, empty, fact, panel, size, state, table } from "../parts.js";
import { charts } from "./charts.js";
import { eventTable } from "./history.js";
import { isLarge, topology } from "./topology.js";

const CANDIDATES_MAX = 4;
const NODES_MAX = 8;

/** @param {Overview} overview */
function facts({ status, timelines }) {
  const { tolerates_for_writes: forWrites, tolerates_for_data: forData, sync } = status;
  /** @param {number} nodes */
  const tolerance = (nodes) => (nodes > 0 ? `Any ${count(nodes, "node")}` : state("warn", "No node"));
  const isNeeded = (/** @type {string} */ name) => sync.mode === "required" && sync.members.includes(name);
  const hasSpare = status.members.some((member) => member.non_voter && isHeard(member) && !isNeeded(member.name));
  const mayFail = forWrites === 0 && hasSpare ? state("warn", "No voter") : tolerance(forWrites);
  const since = timelines.at(-1)?.time;
  const waitsFor = sync.acks === 0 ? "No standby" : `${sync.acks} of ${count(sync.members.length, "standby")}`;
  return h(
    "dl.facts",
    {},
    fact("May fail now", mayFail, "without interrupting writes"),
    fact("May be lost now", tolerance(forData), "without losing a commit"),
    fact(
      "Commits wait for",
      waitsFor,
      sync.members.length > 0 ? `sync list: ${list(sync.members, 3)}` : "the sync list is empty",
    ),
    fact("Timeline", status.timeline || "–", since ? `since ${time(since)}` : "no primary yet"),
  );
}

/**
 * @param {NonNullable<Overview["monitor"]>["explain"]} explain
 * @param {StatusResponse} status
 */
function successors({ summary, candidates }, { failover_off }) {
  const best = () =>
    failover_off ? state("warn", "is next, but failover is paused") : state("good", "would take over");
  const rows = candidates.map(({ name, why_not }) => h("li", {}, h("b", {}, name), why_not ? dim(why_not) : best()));
  const others = rows.slice(CANDIDATES_MAX);
  return panel(
    "Who would take over",
    null,
    h("p", {}, summary),
    h("ul.candidates", {}, rows.slice(0, CANDIDATES_MAX)),
    others.length > 0 && h("details", {}, h("summary", {}, `${others.length} more`), h("ul.candidates", {}, others)),
  );
}

/** @param {StatusResponse} status */
function siteLosses({ site_losses: losses }) {
  const rows = losses.map(({ site, outcome, advice }) =>
    h(
      "li",
      {},
      h("b", {}, site),
      advice ? h("div", {}, state("warn", "at risk"), h("p", {}, outcome), h("p.dim", {}, advice)) : dim(outcome),
    ),
  );
  return rows.length > 0 && panel("If a site were lost now", null, h("ul.candidates", {}, rows));
}

/** @param {WaitingResponse | null} waiting */
function waits(waiting) {
  const title = "Who waits for whom";
  if (!waiting) return panel(title, null, empty("Only the primary knows this, and the page has no answer from it."));
  /** @param {WaitingResponse["commits"][number]} commit */
  const row = (commit) =>
    h(
      "li",
      {},
      h("b", {}, duration(commit.waited_ms)),
      h("div", {}, commit.why, h("p.dim", {}, "commit ", code(lsn(commit.lsn)), ` at level ${commit.level}`)),
    );
  return panel(
    title,
    waiting.total > 0 && `${number(waiting.total)} waiting`,
    waiting.total === 0 && empty("No commit is waiting."),
    h("ul.candidates", {}, waiting.commits.map(row)),
  );
}

/** @param {MemberStatus[]} members */
const nodeTable = (members) =>
  table(members, "This node knows no members yet.", [
    ["Node", (node) => [h("b", {}, node.name), !isHeard(node) && dim(" last report")]],
    ["Address", (node) => code(node.address)],
    ["Version", (node) => [node.binary_version || "–", " ", dim(node.binary_commit)]],
    ["Keys", (node) => amountText(node.usage?.data, "keys"), "number"],
    ["Disk used", ({ usage }) => size(usage && usage.store_bytes + usage.wal_bytes), "number"],
    ["Disk free", (node) => size(node.disk_free_bytes), "number"],
  ]);

/** @param {StatusResponse} status */
function nodes({ members }) {
  const sorted = members.toSorted(byName);
  const others = sorted.slice(NODES_MAX);
  return panel(
    "Nodes",
    h("a", { href: "#usage" }, "What takes the space"),
    nodeTable(sorted.slice(0, NODES_MAX)),
    others.length > 0 && h("details", {}, h("summary", {}, `${others.length} more`), nodeTable(others)),
  );
}

/** @type {View} */
export const overview = {
  title: "Overview",
  render(shown) {
    const { status, monitor } = shown;
    if (!monitor)
      return [
        facts(shown),
        topology(status),
        siteLosses(status),
        nodes(status),
        empty("The charts and the events need the role monitor."),
      ];
    const events = panel("Latest events", h("a", { href: "#history" }, "All events"), eventTable(monitor.events));
    return [
      facts(shown),
      h(isLarge(status) ? "div.view" : "div.split", {}, topology(status), successors(monitor.explain, status)),
      siteLosses(status),
      charts(),
      nodes(status),
      h("div.split", {}, events, waits(monitor.waiting)),
    ];
  },
};
