// What is failing or could be safer, as `understudy doctor` says it.

import { call } from "../calls.js";
import { nearest } from "../cluster.js";
import { h } from "../dom.js";
import { list, time } from "../format.js";
import { button, icon, note, panel } from "../parts.js";
import { Report } from "../report.js";

// The node asks every member, and the repository.
const report = new Report(15_000, () => call(nearest(), "doctor"));

/** @param {Calls["doctor"]["findings"][number]} finding */
const item = ({ failing, problem, advice }) =>
  h("li", {}, icon(failing ? "bad" : "warn"), h("div", {}, h("p", {}, problem), h("p.dim", {}, advice)));

/** @type {View} */
export const doctor = {
  title: "Doctor",
  refresh: () => report.refresh(),
  render: () =>
    report.render(({ findings, examined }) => {
      /** @type {(failing: boolean, ifNone: string) => Child} */
      const section = (failing, ifNone) => {
        const found = findings.filter((finding) => finding.failing === failing);
        return found.length > 0 ? h("ul.findings", {}, found.map(item)) : note("good", ifNone);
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
