// The members, with an arrow for each stream of WAL. A small cluster is a tree; a large one has a block for each site.

import { h } from "../dom.js";
import { byName, bytes, count, duration, words } from "../format.js";
import { dim, empty, icon, panel, state } from "../parts.js";

const TREE_MEMBERS_MAX = 8;
const FOLLOWING = ["streaming", "catchup", "delayed"];
/** @type {Record<string, string>} */
const STATES = { catchup: "catching up", startup: "connecting", stays_out: "out of service" };

/** @type {(member: MemberStatus, members: MemberStatus[]) => MemberStatus | undefined} */
const relayOf = (member, members) => members.find((other) => member.relayed && other.name === member.upstream);

/**
 * The tree has room for a few members, and for one relay between the primary and each.
 * @param {StatusResponse} status
 */
export const isLarge = ({ members }) =>
  members.length > TREE_MEMBERS_MAX || members.some((member) => relayOf(member, members)?.relayed);

/**
 * @param {MemberStatus} member
 * @returns {Tone}
 */
export function toneOf({ state, problem, damaged }) {
  if (state === "unreachable" || state === "stays_out") return "bad";
  return ["running", "streaming", "delayed"].includes(state) && !problem && !damaged ? "good" : "warn";
}

/** @param {MemberStatus} member */
function condition({ state, seed, damaged }) {
  const progress = seed?.bytes_total ? ` ${Math.floor((100 * seed.bytes_done) / seed.bytes_total)} %` : "";
  return (STATES[state] ?? words(state)) + progress + (damaged ? ", damaged" : "");
}

/** @param {MemberStatus} member */
const isSync = (member) => member.sync_state === "sync" || member.sync_state === "quorum";

/**
 * What a member is, unless it is a voter with data.
 * @param {MemberStatus} member
 */
function kindOf(member) {
  if (member.role === "witness") return "witness";
  return member.non_voter ? "non-voter" : undefined;
}

/** @param {MemberStatus} member */
function arrow(member) {
  if (member.role === "witness") return h("div.arrow.none", {}, h("span", {}, "no data"));
  if (!FOLLOWING.includes(member.state)) return h("div.arrow.none", {}, h("span", {}, "no stream"));
  const lag = member.data_age_ms ? duration(member.data_age_ms) : bytes(member.lag_bytes);
  return h(`div.arrow.${isSync(member) ? "sync" : "async"}`, {}, h("span", {}, h("span.wide", {}, "lag "), lag));
}

/**
 * @param {MemberStatus} member
 * @param {boolean} isPrimary By the cluster state, which is also true for a primary that has just died.
 */
function card(member, isPrimary) {
  const role = isPrimary ? "primary" : (kindOf(member) ?? (isSync(member) ? "sync standby" : "standby"));
  const details = [member.site, member.raft_role === "leader" && "Raft leader"].filter(Boolean).join(" · ");
  return h(
    `div.node.${toneOf(member)}${isPrimary ? ".primary" : ""}`,
    { "data-key": member.name },
    h("div.line", {}, h("b", {}, member.name), h("span.tag", {}, role)),
    h("div.line", {}, state(toneOf(member), condition(member)), dim(details)),
    member.problem && h("p.problem", {}, member.problem),
  );
}

/**
 * @param {MemberStatus[]} level
 * @param {(sender: MemberStatus) => MemberStatus[]} receiversOf
 * @returns {Child}
 */
function branches(level, receiversOf) {
  /** @param {MemberStatus} member */
  const branch = (member) =>
    h("li", {}, arrow(member), h("div", {}, card(member, false), branches(receiversOf(member), receiversOf)));
  return level.length > 0 && h("ul.branches", {}, level.map(branch));
}

/** @param {MemberStatus[]} others */
function tree(others) {
  /** @param {MemberStatus | undefined} relay */
  const receiversOf = (relay) => others.filter((member) => relayOf(member, others) === relay);
  return branches(receiversOf(undefined), receiversOf);
}

/** @param {MemberStatus} member */
function chip(member) {
  const role = isSync(member) ? "sync" : member.relayed && `via ${member.upstream}`;
  const isCalm = toneOf(member) === "good" && member.state !== "delayed";
  const remark = [kindOf(member), isCalm ? role : condition(member)].filter(Boolean).join(", ");
  const node = h(
    `div.node.${toneOf(member)}`,
    { "data-key": member.name, title: member.name },
    icon(toneOf(member)),
    h("b", {}, member.name),
    dim(remark),
  );
  return h("li", {}, arrow(member), node);
}

/** @param {MemberStatus[]} others */
function sites(others) {
  const blocks = [...new Set(others.map((member) => member.site))].map((site) => {
    const members = others.filter((member) => member.site === site);
    const problems = members.filter((member) => member.problem);
    return h(
      "li",
      {},
      h("h3", {}, site || "No site", " ", dim(count(members.length, "member"))),
      h("ul.chips", {}, members.map(chip)),
      problems.map((member) => h("p.problem", {}, h("b", {}, member.name), `: ${member.problem}`)),
    );
  });
  return h("ul.sites", {}, blocks);
}

/** @param {StatusResponse} status */
export function topology(status) {
  if (status.members.length === 0) return panel("Topology", null, empty("This node knows no members yet."));
  const primary = status.members.find((member) => member.name === status.primary);
  const others = status.members.filter((member) => member !== primary);
  others.sort((one, other) => one.site.localeCompare(other.site) || byName(one, other));
  const why = status.election ? "election in progress" : "none is elected";
  const vacant = h("div.node.vacant", {}, h("div.line", {}, h("b", {}, "No primary")), state("bad", why));
  const legend = [h("span.key", {}, "on the sync list"), h("span.key.dashed", {}, "asynchronous")];
  const picture = [primary ? card(primary, true) : vacant, isLarge(status) ? sites(others) : tree(others)];
  return panel("Topology", legend, h(isLarge(status) ? "div.topology.large" : "div.topology", {}, picture));
}
