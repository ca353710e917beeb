// The backups in the repository, and the moments that a restore can reach.

import { backUp } from "../actions.js";
import { call } from "../calls.js";
import { cluster, isHeard, lastBackup, nearest } from "../cluster.js";
import { h } from "../dom.js";
import { bytes, duration, lsn, position, since, time } from "../format.js";
import { button, code, dim, empty, note, panel, table } from "../parts.js";
import { Report } from "../report.js";

// Each answer costs requests to the repository, and a search of the archived WAL.
const report = new Report(60_000, () => call(nearest(), "backups"));
/** The page may learn of a backup this long after its end. */
const LAG_MS = 3000;
/** Changes when a backup begins or ends. */
let activity = "";
let changedAt = 0;

/** @param {StatusResponse} status */
const running = (status) =>
  status.members
    .filter(isHeard)
    .flatMap((member) => member.backups.map((backup) => ({ node: member.name, ...backup })));

/** @param {ListBackupsResponse["restorable"]} restorable */
function spans(restorable) {
  if (restorable?.problem) return note("bad", restorable.problem);
  if (!restorable?.spans.length) return empty("Nothing can be restored until there is a backup.");
  return restorable.spans.toReversed().map(({ from_time, until_time, from_lsn, until_lsn, problem }) => {
    const lengthMs = from_time && until_time ? Math.max(0, Date.parse(until_time) - Date.parse(from_time)) : null;
    /** @type {(at: Time, atLsn: number) => HTMLElement} */
    const end = (at, atLsn) => h("div", {}, h("b", {}, time(at)), dim(code(lsn(atLsn))));
    const bar = h("div.bar", {}, lengthMs ? `any moment in these ${duration(lengthMs)}` : "one moment");
    return [
      h("div.span", {}, end(from_time, from_lsn), bar, end(until_time, until_lsn)),
      problem && note("warn", problem),
    ];
  });
}

/**
 * Says where the restore points are that this view does not show.
 * @param {ListBackupsResponse["restorable"]} restorable
 */
const searchLimit = (restorable) =>
  restorable?.partial
    ? empty("Only the newest WAL was searched; ", code("understudy backup list --search-time 1m"), " may find more.")
    : empty("A restore point appears here and in ", code("understudy backup list"), " once its WAL is archived.");

/**
 * What the primary has found in the repository.
 * @param {StatusResponse} status
 */
function health(status) {
  const found = status.members.find((member) => member.name === status.primary)?.repository;
  if (!found) return null;

  const { restorable_from, restorable_until, check_time, problem, problems, failing } = found;
  const isUnknown = failing && problems === 0;
  const none = isUnknown
    ? "It is not known whether a restore is possible."
    : "No restore is possible, because there is no whole backup.";
  const span = restorable_from
    ? `A restore is possible from ${time(restorable_from)} to ${time(restorable_until)}.`
    : none;
  const checked = check_time ? `was checked at ${time(check_time)}` : "has not been checked yet";
  return [note("plain", `${span} The repository ${checked}.`), problem && note(failing ? "bad" : "warn", problem)];
}

/**
 * @param {StatusResponse} status
 * @param {ListBackupsResponse["backups"]} listed
 */
function notes(status, listed) {
  const begun = cluster.begunBackup;
  const isAfter = (/** @type {number} */ ms) => !begun || ms > begun.at - LAG_MS;
  const outcome = lastBackup();
  const last = outcome && isAfter(outcome.ended_ms) ? outcome : undefined;
  const isListed = listed.some(({ end_time }) => isAfter(Date.parse(end_time ?? "")));
  // A node that dies reports no outcome.
  const isOver = running(status).length === 0 && report.answeredAt > changedAt && since(changedAt) > LAG_MS;
  const hasVanished = begun && isOver && !last && !isListed;
  return [
    hasVanished && note("bad", `The backup that ${begun.node} was making at ${time(begun.at)} has not been completed.`),
    running(status).map(({ node, phase, bytes_done, bytes_total, fetched }) => {
      const work = fetched ? "is sending a backup to a client" : "is making a backup";
      return note("plain", `${node} ${work}: ${phase}, ${bytes(bytes_done)} of ${bytes(bytes_total)}`);
    }),
    last?.problem && note("bad", `The backup has failed at ${time(last.ended_ms)}: ${last.problem}`),
    last?.id && note("good", `The backup ${last.id} was completed at ${time(last.ended_ms)}.`),
  ];
}

/** @type {View} */
export const backups = {
  title: "Backups",
  refresh() {
    const status = cluster.shown?.overview.status;
    const now = [
      status?.archive?.place,
      status && running(status).length,
      lastBackup()?.ended_ms,
      cluster.begunBackup?.at,
    ].join();
    if (now === activity) return void report.refresh();
    activity = now;
    changedAt = Date.now();
    report.reload();
  },
  render({ status, may_change }) {
    const { archive } = status;
    const aside = [`As of ${time(report.answeredAt)}`, button("Refresh", () => report.reload())];
    return report.render(({ url, backups, unreadable, restorable }) => [
      panel(
        "What can be restored",
        aside,
        spans(restorable),
        health(status),
        archive?.error && note("bad", `The archive fails: ${archive.error}`),
        h(
          "p.dim",
          {},
          "Repository ",
          code(url),
          archive && (archive.encrypted ? " · encrypted" : " · not encrypted"),
          archive && ` · ${bytes(archive.waiting_bytes)} of WAL are not archived yet`,
        ),
      ),
      panel(
        "Backups",
        may_change && button("Back up now…", () => backUp(url)),
        notes(status, backups),
        unreadable.map((why) => note("bad", why)),
        table(backups.toReversed(), "There is no backup yet.", [
          ["Backup", (backup) => code(backup.id), "tight"],
          ["Label", (backup) => backup.label || dim("–")],
          ["Node", (backup) => backup.node],
          ["Completed", (backup) => time(backup.end_time), "tight"],
          ["Position", (backup) => code(position(backup.position)), "tight"],
          ["Size", (backup) => bytes(backup.bytes), "number"],
        ]),
      ),
      panel(
        "Restore points",
        null,
        table(restorable?.restore_points.toReversed() ?? [], "No restore point was found.", [
          ["Name", (point) => point.name],
          ["Time", (point) => time(point.time), "tight"],
          ["Position", (point) => code(position(point.position)), "tight"],
        ]),
        searchLimit(restorable),
      ),
    ]);
  },
};
