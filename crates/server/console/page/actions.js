// The changes that an admin can make. Each says what it will do before it does it.

import { call, CallError, messageOf } from "./calls.js";
import { nameOf, noteBackup, nearest, poll, primary, withData } from "./cluster.js";
import { h, redraw, update } from "./dom.js";
import { byName, duration } from "./format.js";
import { button, code, dim, field, note, typed } from "./parts.js";

const TIMEOUT_MS = 60_000;

/**
 * Opens a dialog, which stays open to show the outcome.
 * @param {string} title
 * @param {string} verb
 * @param {(draw: () => void) => Child} describe
 * @param {() => Promise<Child>} run Returns the outcome.
 */
function confirm(title, verb, describe, run) {
  const dialog = /** @type {HTMLDialogElement} */ (h("dialog", { "aria-label": title }));
  /** @type {{ isBusy: boolean, problem: string, outcome?: Child }} */
  const step = { isBusy: false, problem: "" };
  /** @param {Event} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (step.isBusy) return;
    Object.assign(step, { isBusy: true, problem: "" });
    draw();
    try {
      step.outcome = await run();
    } catch (error) {
      const isUnknown = error instanceof CallError && !error.isAnswer;
      step.problem = messageOf(error) + (isUnknown ? ", so the outcome is unknown; see the events" : "");
    }
    step.isBusy = false;
    draw();
    if (step.outcome) dialog.querySelector("button")?.focus();
    poll();
    redraw();
  }
  function draw() {
    const close = button(step.outcome || step.isBusy ? "Close" : "Cancel", () => dialog.close());
    const submit = h("button.main", { "aria-disabled": String(step.isBusy) }, step.isBusy ? "Working…" : verb);
    update(
      dialog,
      h(
        "form",
        { onsubmit },
        h("h2", {}, title),
        h("div.stack", {}, !step.outcome && describe(draw)),
        h("div.stack", { role: "status" }, step.outcome, step.problem && note("bad", step.problem)),
        h("div.buttons", {}, close, !step.outcome && submit),
      ),
    );
  }
  dialog.addEventListener("close", () => dialog.remove());
  draw();
  document.body.append(dialog);
  dialog.showModal();
}

/**
 * The members to which the primary can switch over now. A sole voter swaps its role with a spare.
 * @param {StatusResponse} status
 */
export function successorsOf({ members }) {
  const hasSoleVoter = members.filter((member) => !member.non_voter).length === 1;
  const streaming = members.filter((member) => member.role === "standby" && member.state === "streaming");
  return streaming.filter((member) => (hasSoleVoter ? member.non_voter : member.failover_priority > 0)).sort(byName);
}

/** @param {StatusResponse} status */
export function switchOver(status) {
  const { primary: from, timeline } = status;
  const able = successorsOf(status);
  const names = able.map((member) => member.name);
  const spare = able.find((member) => member.non_voter);
  let to = spare?.name ?? "";
  /** @param {() => void} draw */
  const describe = (draw) => [
    h(
      "label.field",
      {},
      "Next primary",
      h(
        "select",
        { oninput: (event) => ((to = typed(event)), draw()) },
        !spare && h("option", { value: "" }, "The best standby"),
        names.map((name) => h("option", { value: name }, name)),
      ),
    ),
    h(
      "p",
      {},
      `${from} will stop taking writes, and ${to || "the best standby"} will become the primary on a new timeline. `,
      `Writes pause for a moment, and no commit is lost. ${from} continues as ${spare ? "the spare" : "a standby"}.`,
    ),
  ];
  confirm("Switch over", "Switch over", describe, async () => {
    const done = await call(primary(), "switchover", { to, from_timeline: timeline }, TIMEOUT_MS);
    if (to ? done.to !== to : done.to === done.from) {
      return note("warn", `${done.to} is the primary. ${done.missed_reason || "The switchover missed its target"}.`);
    }
    return note("good", `${done.to} is the primary now. Writes paused for ${duration(done.paused_ms)}.`);
  });
}

/**
 * @param {object} change
 * @returns {Promise<Child>}
 */
async function set(change) {
  const { changes, warning } = await call(nearest(), "set", change, TIMEOUT_MS);
  return [
    changes.map(({ name, after }) => note("good", code(name), " is now ", code(after || "(empty)"), ".")),
    changes.length === 0 && note("plain", "The setting had this value already."),
    warning && note("warn", warning),
  ];
}

/** @param {StatusResponse} status */
export function toggleAutomaticFailover({ failover_off: isOn, members }) {
  const verb = isOn ? "Resume" : "Pause";
  const resumed =
    members.filter((member) => member.voter).length < 3
      ? "With fewer than three voters, a failed primary will still not be replaced automatically."
      : "A failed primary will be replaced automatically again. If the primary is down now, an election begins at once.";
  const effect = isOn
    ? resumed
    : "If the primary fails, no other node will take over, and writes will stop until you resume or run a failover.";
  const run = () => set({ settings: { automatic_failover: isOn ? "on" : "off" } });
  confirm(`${verb} automatic failover`, verb, () => h("p", {}, effect), run);
}

/** @param {string} repository */
export function backUp(repository) {
  const node = withData();
  let label = "";
  const describe = () => [
    field("Label (optional)", { oninput: (event) => (label = typed(event)) }),
    h(
      "p",
      {},
      `${nameOf(node)} will copy its data to `,
      code(repository),
      ". Reads and writes continue. The backup goes on if you close this page. A new backup can make old ones expire.",
    ),
  ];
  confirm("Back up now", "Back up", describe, async () => {
    await call(node, "backup", { label }, TIMEOUT_MS);
    noteBackup(nameOf(node));
    return note("good", `The backup of ${nameOf(node)} has begun.`);
  });
}

/**
 * @param {Setting} setting
 * @param {() => void} onChanged
 */
export function changeSetting({ name, value, default_value, bounds, doc, takes_effect }, onChanged) {
  let next = value;
  const when = takes_effect === "next_connection" ? "for new connections" : "at once";
  /** @param {string} text */
  const shown = (text) => code(text || "(empty)");
  /** @param {() => void} draw */
  const describe = (draw) => [
    h("p", {}, `${doc}.`),
    field("New value", { value, oninput: (event) => ((next = typed(event)), draw()) }),
    dim([`Allowed: ${bounds}. Default: `, shown(default_value)]),
    h("p", {}, "This will change ", shown(value), " to ", shown(next), ` on all members, ${when}.`),
  ];
  confirm(`Change ${name}`, "Change", describe, () => set({ settings: { [name]: next } }).finally(onChanged));
}
