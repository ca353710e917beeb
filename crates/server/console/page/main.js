// The frame of the page: the navigation, the clock that drives everything, and the view that the address names.

import { session } from "./calls.js";
import { cluster, isOld, poll } from "./cluster.js";
import { changes, h, update } from "./dom.js";
import { headline } from "./headline.js";
import { login, logOut } from "./login.js";
import { button, dim, empty, note, state } from "./parts.js";
import { activity } from "./views/activity.js";
import { backups } from "./views/backups.js";
import { drawCharts } from "./views/charts.js";
import { commits } from "./views/commits.js";
import { consumers } from "./views/consumers.js";
import { doctor } from "./views/doctor.js";
import { history } from "./views/history.js";
import { keys } from "./views/keys.js";
import { overview } from "./views/overview.js";
import { settings } from "./views/settings.js";
import { usage } from "./views/usage.js";

const VIEWS = [overview, keys, usage, activity, commits, history, backups, consumers, doctor, settings];
const page = /** @type {HTMLElement} */ (document.getElementById("page"));
/** Set when the policy of this page does not know a member yet. */
let needsReload = false;

/** @param {View} view */
const anchor = (view) => `#${view.title.toLowerCase()}`;
const current = () => VIEWS.find((view) => anchor(view) === location.hash.split("?")[0]) ?? overview;

/** @param {Overview | undefined} shown */
function header(shown) {
  const links = VIEWS.map((view) =>
    h("a", { href: anchor(view), "aria-current": view === current() && "page" }, view.title),
  );
  const hasLogin = Object.keys(session.proof).length > 0;
  const source = shown && [
    isOld() ? state("bad", "Not connected") : state("good", `Live from ${shown.status.answered_by}`),
    dim(shown.status.access_enabled ? shown.user : "Read-only"),
    hasLogin && button("Log out", logOut),
  ];
  return h(
    "header",
    {},
    h("span.brand", {}, h("img", { src: "icon.svg", alt: "" }), "Understudy"),
    h("nav", { "aria-label": "Views" }, shown && links),
    h("div.source", {}, source),
  );
}

/** @param {Overview | undefined} shown */
function content(shown) {
  if (session.isLoginNeeded) return login();
  if (!shown) return cluster.problem ? note("bad", cluster.problem) : empty("Connecting…");
  const view = current();
  const hint = needsReload && " · Reload the page, so that it can reach the members that are new to it";
  return [
    headline(shown),
    h("div.view", { "data-key": view.title, "data-old": isOld() }, view.render(shown)),
    h("footer.dim", {}, `Cluster ${shown.status.system_id || "not known yet"} · Times are local`, hint),
  ];
}

function draw() {
  const shown = session.isAccepted ? cluster.shown?.overview : undefined;
  if (session.isLoginNeeded) document.querySelector("dialog")?.close();
  if (shown && !document.hidden) current().refresh?.(shown);
  update(page, [header(shown), h("main", {}, content(shown))]);
  drawCharts(shown);
  const alarm = shown && (isOld() || shown.is_outside ? "Not connected · " : !shown.status.writable && "No writes · ");
  document.title = `${alarm || ""}${shown ? current().title : "Console"} · Understudy`;
}

function tick() {
  poll();
  draw();
}

let isDrawDue = false;
changes.addEventListener("change", () => {
  if (isDrawDue) return;
  isDrawDue = true;
  queueMicrotask(() => {
    isDrawDue = false;
    draw();
  });
});
addEventListener("hashchange", draw);
addEventListener("resize", draw);
document.addEventListener("visibilitychange", poll);
document.addEventListener("securitypolicyviolation", (event) => {
  // No policy can name a numeric IPv6 address.
  needsReload ||= event.effectiveDirective === "connect-src" && !/[[_]/.test(event.blockedURI);
});
setInterval(tick, 1000);
tick();
