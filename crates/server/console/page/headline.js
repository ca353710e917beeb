// The state of the cluster in one sentence, above every view.

import { successorsOf, switchOver, toggleAutomaticFailover } from "./actions.js";
import { ageMs, cluster, isOld } from "./cluster.js";
import { h } from "./dom.js";
import { count, duration, list, time } from "./format.js";
import { button, icon } from "./parts.js";
import { toneOf } from "./views/topology.js";

/** How long the headline tells of the last change of the primary. */
const RECENT_MS = 10 * 60_000;

/**
 * @param {Overview} overview
 * @returns {[Tone, string, string]}
 */
function describe({ status, is_outside, is_cut_off }) {
  if (isOld()) {
    const at = time(Date.now() - ageMs());
    const why = cluster.problem && ` The last error: ${cluster.problem}.`;
    return [
      "bad",
      "No node answers: this page is out of date",
      `It shows the state at ${at}, ${duration(ageMs())} ago.${why}`,
    ];
  }
  if (status.recovery) {
    const { paused, problem, url } = status.recovery;
    const title = paused ? "This server shows a paused restore" : "This server follows an archive";
    return [problem ? "bad" : "plain", title, problem || url];
  }
  if (is_outside) {
    const caveat = "This page does not show whether the cluster works: ";
    return ["bad", `${status.answered_by} takes no part in the cluster`, caveat + status.not_writable_reason];
  }
  const waitedMs = Date.now() - (cluster.unwritableSince ?? Date.now());
  const gap = waitedMs < 1000 ? "" : `No writes for at least ${duration(waitedMs)}: `;
  if (status.election) {
    const { timeline, reason, blocked } = status.election;
    return ["bad", `Electing a primary for timeline ${timeline}`, gap + [reason, blocked].filter(Boolean).join("; ")];
  }
  if (!status.writable) {
    const title = is_cut_off
      ? `${status.answered_by} finds no primary that accepts writes`
      : "The cluster accepts no writes";
    return ["bad", title, gap + status.not_writable_reason];
  }
  const troubled = status.members.filter((member) => toneOf(member) !== "good").map((member) => member.name);
  const warnings = [
    troubled.length > 0 && `${list(troubled)} ${troubled.length === 1 ? "needs" : "need"} attention.`,
    status.failover_off && "Automatic failover is paused.",
    status.sync_problem && `Sync list: ${status.sync_problem}.`,
    status.archive?.error && "The archive fails.",
    status.task_problems.length > 0 && "A background task fails; see Doctor.",
  ].filter(Boolean);
  const title = `${status.primary} is the primary and accepts writes`;
  if (warnings.length > 0) return ["warn", title, warnings.join(" ")];
  const { length } = status.members;
  return ["good", title, length === 1 ? "It is the only member." : `All ${count(length, "member")} are healthy.`];
}

/**
 * Changes when the headline does, but not with the time that an outage has lasted.
 * @param {Overview} overview
 */
export function condition(overview) {
  const [tone, title, detail] = describe(overview);
  return tone === "bad" ? title : `${title} ${detail}`;
}

/** @param {Overview} overview */
function lastChange({ status, timelines }) {
  const last = timelines.at(-1);
  const before = timelines.find((entry) => entry.timeline === last?.parent);
  if (!last?.time || !before || Date.parse(status.time) - Date.parse(last.time) > RECENT_MS) return "";
  const change = before.node === last.node ? "was promoted again" : `took over from ${before.node}`;
  const gap = last.outage_ms === null ? "" : `; writes paused for ${duration(last.outage_ms)}`;
  return ` ${last.node} ${change} at ${time(last.time)}${gap}.`;
}

/** @param {Overview} overview */
export function headline(overview) {
  const { status, may_change } = overview;
  const [tone, title, detail] = describe(overview);
  const isCalm = status.writable && !isOld();
  const scheduled = status.scheduled && ` Scheduled switchover: ${status.scheduled}.`;
  const actions = may_change && [
    button("Switch over…", () => switchOver(status), !status.primary || successorsOf(status).length === 0 || isOld()),
    button(`${status.failover_off ? "Resume" : "Pause"} failover…`, () => toggleAutomaticFailover(status), isOld()),
  ];
  return h(
    `div.headline.${tone}`,
    {},
    icon(tone),
    h(
      "div",
      {},
      h("h1", { "aria-live": "polite" }, title),
      h("p", {}, detail, isCalm && [lastChange(overview), scheduled]),
    ),
    h("div.buttons", {}, actions),
  );
}
