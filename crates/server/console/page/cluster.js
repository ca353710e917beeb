// Follows the cluster: asks the node of this page and the primary every second, and others while these fail or disagree.

import { call, CallError, messageOf, session } from "./calls.js";
import { redraw } from "./dom.js";
import { since } from "./format.js";

const HOME = location.origin;
const TIMEOUT_MS = 2500;
/** A node whose answer is older than this has missed a turn. */
const LATE_MS = 1600;
/** The page warns about data that is older than this. */
const OLD_MS = 3500;
const RETRY_MS = 5000;
export const HISTORY_SECONDS = 3600;

/**
 * @typedef {{ node: string, overview: Overview, at: number }} Answer
 * @typedef {{ isBusy: boolean, askedAt: number, sampled: number, answer?: Answer }} Contact
 */

/** @type {Map<string, Contact>} */
const contacts = new Map();
let homeName = "";

export const cluster = {
  /**
   * The answer that the page shows. It stays when no node answers.
   * @type {Answer | undefined}
   */
  shown: undefined,
  /** Why the last question failed. */
  problem: "",
  /**
   * When this page first saw that writes are refused.
   * @type {number | undefined}
   */
  unwritableSince: undefined,
  /**
   * By Unix time in seconds, from all nodes that were asked.
   * @type {Map<number, Sample>}
   */
  samples: new Map(),
  /**
   * The last backup to the repository that has begun, with the first time of the cluster at which this page knew of it.
   * @type {{ node: string, at: number } | undefined}
   */
  begunBackup: undefined,
};

export const ageMs = () => (cluster.shown ? since(cluster.shown.at) : 0);
export const isOld = () => ageMs() > OLD_MS;

/** @param {string} host */
const isLoopback = (host) => /^(localhost|127\.[\d.]+|\[::1\])$/.test(host);

/**
 * The origin of a member's console, if this browser may reach it.
 * @param {MemberStatus | undefined} member
 */
export function nodeOf(member) {
  if (member?.name === homeName) return HOME;
  if (!member?.http_address) return undefined;
  try {
    const url = new URL(`${location.protocol}//${member.http_address}`);
    // From another machine, this address would lead to some program next to the browser.
    return isLoopback(url.hostname) && !isLoopback(location.hostname) ? undefined : url.origin;
  } catch {
    return undefined;
  }
}

const members = () => cluster.shown?.overview.status.members ?? [];
const primaryMember = () => members().find((member) => member.name === cluster.shown?.overview.status.primary);

/** The node for what only the primary knows or does. */
export function primary() {
  const member = primaryMember();
  if (!member) throw new CallError("only the primary knows this, and there is none now", true);
  const node = nodeOf(member);
  if (node) return node;
  throw new CallError(`this needs the primary, ${member.name}, whose HTTP port this browser cannot reach`, true);
}

/** @param {MemberStatus} member */
export const isHeard = (member) => member.state !== "unreachable" && !member.waiting;

/** The node of this page while it answers and the cluster hears it, and otherwise the one that is shown. */
export function nearest() {
  const home = contacts.get(HOME)?.answer;
  const isCutOff = members().some((member) => member.name === homeName && !isHeard(member));
  return home && since(home.at) < OLD_MS && !isCutOff ? HOME : (cluster.shown?.node ?? HOME);
}

/** Like `nearest`, but a node that serves reads, and no delayed standby if there is a choice. */
export function withData() {
  const isCurrent = members().filter((member) => member.role !== "witness" && member.apply_delay_ms === null);
  const nodes = isCurrent.map(nodeOf).filter((node) => node && contact(node).answer?.overview.serves_reads !== false);
  return [nearest(), cluster.shown?.node].find((node) => node && nodes.includes(node)) ?? nearest();
}

/** @param {string} node */
export const nameOf = (node) => members().find((member) => nodeOf(member) === node)?.name ?? node;

/** All consoles, beginning with the one that was asked longest ago. Those of members that run come first. */
export function candidates() {
  const isDown = (/** @type {MemberStatus} */ member) => Number(!isHeard(member));
  const nodes = members()
    .toSorted((one, other) => isDown(one) - isDown(other))
    .flatMap((member) => nodeOf(member) ?? []);
  return [...new Set([HOME, ...nodes])].sort((one, other) => contact(one).askedAt - contact(other).askedAt);
}

/** @param {string} node */
function contact(node) {
  const found = contacts.get(node) ?? { isBusy: false, askedAt: 0, sampled: 0 };
  contacts.set(node, found);
  return found;
}

export function poll() {
  const { shown } = cluster;
  const isTroubled = shown && (!shown.overview.status.writable || ageMs() > LATE_MS);
  const nodes = [HOME, shown?.node, nodeOf(primaryMember()), isTroubled ? candidates()[0] : undefined];
  for (const node of new Set(nodes)) if (node) void ask(node);
}

/** @param {string} node */
async function ask(node) {
  const to = contact(node);
  if (to.isBusy || session.isLoginNeeded) return;
  Object.assign(to, { isBusy: true, askedAt: Date.now() });
  const { proof } = session;
  try {
    const overview = await call(node, "overview", { samples_after: to.sampled }, TIMEOUT_MS);
    checkCluster(node, overview.status);
    session.isAccepted ||= proof === session.proof;
    to.answer = { node, overview, at: Date.now() };
    to.sampled = overview.monitor?.samples.at(-1)?.[0] ?? to.sampled;
    remember(overview);
  } catch (error) {
    to.answer = undefined;
    cluster.problem = messageOf(error);
    const [next] = candidates();
    const hasOther = [...contacts.values()].some(({ answer }) => answer && since(answer.at) < LATE_MS);
    if (next && !hasOther && since(contact(next).askedAt) > RETRY_MS) void ask(next);
  }
  to.isBusy = false;
  choose();
  redraw();
}

/**
 * @param {string} node
 * @param {StatusResponse} status
 */
function checkCluster(node, status) {
  const known = cluster.shown?.overview.status.system_id;
  if (known && status.system_id !== known) {
    if (node === HOME && status.system_id) location.reload();
    throw new CallError(`${node} is not a member of this cluster now`, true);
  }
  if (node === HOME) homeName = status.answered_by;
}

/** @param {Overview} overview */
function remember({ monitor, status }) {
  for (const sample of monitor?.samples ?? []) {
    // A node that did not hear the primary has gaps, which another node may fill.
    if (sample[1] !== null || !cluster.samples.has(sample[0])) cluster.samples.set(sample[0], sample);
  }
  const oldest = Date.parse(status.time) / 1000 - HISTORY_SECONDS;
  for (const time of cluster.samples.keys()) if (time < oldest) cluster.samples.delete(time);
}

/** Shows the fresh answer that knows most. A node that is cut off still describes the past. */
function choose() {
  /** @param {Answer} answer */
  const rank = ({ overview: { status, is_outside }, at }) =>
    [!is_outside, status.timeline, !!status.election, status.answered_by === status.primary, status.writable, at].map(
      Number,
    );
  /** @type {(one: Answer, other: Answer) => number} */
  const byRank = (one, other) =>
    rank(other)
      .map((value, index) => value - (rank(one)[index] ?? 0))
      .find(Boolean) ?? 0;
  const answers = [...contacts.values()].flatMap(({ answer }) => answer ?? []);
  const [best] = answers.filter(({ at }) => since(at) < LATE_MS).sort(byRank);
  if (!best) return;
  const isBackingUp = (/** @type {MemberStatus} */ member) => member.backups.some(({ fetched }) => !fetched);
  const before = members().filter(isBackingUp);
  if (best !== cluster.shown) Object.assign(cluster, { shown: best, problem: "" });
  const begun = members().find((member) => isBackingUp(member) && !before.some(({ name }) => name === member.name));
  if (begun) noteBackup(begun.name);
  cluster.unwritableSince = best.overview.status.writable ? undefined : (cluster.unwritableSince ?? best.at);
}

/** @param {string} node The name of a member that has begun a backup. */
export function noteBackup(node) {
  cluster.begunBackup = { node, at: Date.parse(cluster.shown?.overview.status.time ?? "") };
}

/** The outcome of the last backup that a page has started, on any node that this page asks. */
export function lastBackup() {
  const outcomes = [...contacts.values()].flatMap(({ answer }) => answer?.overview.monitor?.backup ?? []);
  return outcomes.sort((one, other) => one.ended_ms - other.ended_ms).at(-1);
}
