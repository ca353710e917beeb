// The form that a cluster with users shows first.

import { call, CallError, messageOf, session, setProof } from "./calls.js";
import { candidates, cluster, nearest, poll } from "./cluster.js";
import { h, redraw } from "./dom.js";
import { field, note } from "./parts.js";

let problem = "";

/**
 * The node of this page may have died since the last login.
 * @param {{ user: string, password: string }} login
 */
async function fetchToken(login) {
  let failure;
  for (const node of new Set([nearest(), ...candidates()])) {
    try {
      return (await call(node, "login", login, 10_000)).token;
    } catch (error) {
      if (error instanceof CallError && error.isAnswer) throw error;
      failure ??= error;
    }
  }
  throw failure;
}

/** @param {Event} event */
async function onsubmit(event) {
  event.preventDefault();
  const form = new FormData(/** @type {HTMLFormElement} */ (event.target));
  const [user, password] = [String(form.get("user")).trim(), String(form.get("password"))];
  try {
    if (password) setProof({ authorization: `Bearer ${await fetchToken({ user, password })}` });
    // A host rule with the method `trust` needs only the name.
    else setProof({ "understudy-user": encodeURIComponent(user).replaceAll("%40", "@") });
    problem = cluster.problem = "";
    // The page must not show this user what the last one has loaded.
    if (cluster.shown && cluster.shown.overview.user !== user) location.reload();
    else poll();
  } catch (error) {
    problem = messageOf(error);
  }
  redraw();
}

export function logOut() {
  setProof({});
  location.reload();
}

export function login() {
  const refusal = problem || session.refusal;
  return h(
    "form.panel.login.stack",
    { onsubmit, "data-key": "login" },
    h("h1", {}, "Log in"),
    h("p.dim", {}, "This cluster has users. Your roles decide what the console shows."),
    field("User", { name: "user", autocomplete: "username", required: true, autofocus: true }),
    field("Password", { name: "password", type: "password", autocomplete: "current-password" }),
    h("div", { role: "alert" }, refusal && note("warn", refusal)),
    h("button.main", {}, "Log in"),
  );
}
