// What is failing or could be safer, as `understudy doctor` says it.

import { call } from "../calls.js";
import { nearest } from "../cluster.js";
import { h } from "../dom.js";
import { list, time } from "../format.js";
import { condition } from "../headline.js";
import { button, empty, icon, note, panel } from "../parts.js";
import { Report } from "../report.js";

/** The condition of the cluster now, and when the last examination began. */
let [present, asked] = ["", ""];

// The node asks every member, and the repository.
const report = new Report(15_000, async () => {
  const askedIn = present;
  asked = askedIn;
  return { ...(await call(nearest(), "doctor")), askedIn };
});

/** @param {Calls["doctor"]["findings"][number]} finding */
const item = ({ failing, problem, advice }) =>
  h("li", {}, icon(failing ? "bad" : "warn"), h("div", {}, h("p", {}, problem), h("p.dim", {}, advice)));

/** @type {View} */
export const doctor = {
  title: "Doctor",
  refresh(overview) {
    present = condition(overview);
    if (present !== asked) report.expire();
    void report.refresh();
  },
  render: () =>
    report.render(({ findings, examined, askedIn }) => {
      /** @type {(failing: boolean, ifNone: string) => Child} */
      const section = (failing, ifNone) => {
        const found = findings.filter((finding) => finding.failing === failing);
        if (found.length > 0) return h("ul.findings", {}, found.map(item));
        return askedIn === present ? note("good", ifNone) : empty("The cluster has changed; examining it again…");
      };
      const aside = [
        `Examined ${list(examined.toSorted())} at ${time(report.answeredAt)}`,
        button("Refresh", () => report.reload()),
      ];
      return [
        panel("Failing now", aside, section(true, "Nothing is failing.")),
        panel("Could be safer", null, section(false, "Nothing was found.")),
      ];
    }),
};
