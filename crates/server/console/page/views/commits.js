// The latest commits: who has written or deleted which keys.

import { call } from "../calls.js";
import { withData } from "../cluster.js";
import { folderLink } from "../folders.js";
import { count, position, time } from "../format.js";
import { code, dim, empty, panel, table } from "../parts.js";
import { Report } from "../report.js";

const report = new Report(3000, () => call(withData(), "changes"));

/** @type {(keys: number, prefix: string) => Child} */
const touched = (keys, prefix) =>
  keys === 0 ? dim("–") : [count(keys, "key"), " ", prefix && folderLink("keys", prefix)];

/** @param {Calls["changes"]} answer */
const commitTable = ({ commits }) =>
  table(commits, "There are no recent changes.", [
    ["Time", (commit) => time(commit.time_us / 1000), "tight"],
    ["Position", (commit) => code(position(commit.position)), "tight"],
    ["User", (commit) => commit.user || dim("–")],
    ["Written", (commit) => touched(commit.puts, commit.put_prefix)],
    ["Deleted", (commit) => touched(commit.deletes, commit.delete_prefix)],
    ["Kind", (commit) => commit.kind || dim("–")],
  ]);

/** @type {View} */
export const commits = {
  title: "Changes",
  refresh: () => report.refresh(),
  render: () =>
    panel(
      "Recent changes",
      ["To take one back:", code("understudy undo POSITION")],
      report.render(commitTable),
      empty("These are only the newest commits; ", code("understudy changes"), " lists earlier ones."),
    ),
};
