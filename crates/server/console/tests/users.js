// A cluster with users: the login, what each role sees, the actions of an admin, and a login that expires.

import assert from "node:assert/strict";
import { cluster, goTo, HOSTILE, inBrowser, inspect, panel, press, sees, understudy } from "./harness.js";

/** @typedef {import("./harness.js").Page} Page */

const PASSWORD = "a long password";
Object.assign(process.env, { UNDERSTUDY_NEW_PASSWORD: PASSWORD });
await understudy("put", "greeting", "hello");
await understudy("user", "add", "ann", "--role", "admin");
await understudy("user", "add", "bob", "--role", "readonly");
await understudy("put", "shop/tea", "green");
await understudy("role", "add", "clerk");
for (const prefix of ["shop/", "team1", "team2"])
  await understudy("role", "grant", "clerk", "--read", "--prefix", prefix);
await understudy("put", "config/motto", "enjoy");
await understudy("put", "config/motto2", "secret");
await understudy("role", "grant", "clerk", "--read", "--key", "config/motto");
await understudy("user", "add", "cy", "--role", "clerk");
Object.assign(process.env, { UNDERSTUDY_USER: "ann", UNDERSTUDY_PASSWORD: PASSWORD });
await understudy("access", "enable");

/** @type {(page: Page, user: string, password?: string) => Promise<void>} */
async function logIn(page, user, password = PASSWORD) {
  await page.getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

/**
 * Checks what the open dialog announces, confirms it, and checks its outcome.
 * @type {(page: Page, announced: string, verb: string, outcome: string) => Promise<void>}
 */
async function confirm(page, announced, verb, outcome) {
  await sees(page, "dialog", announced);
  await press(page, verb);
  await sees(page, "dialog [role=status]", outcome);
  await page.keyboard.press("Escape");
}

await inBrowser(async (open) => {
  // The page is open at a standby, so the switchover goes to another node.
  const [home, next] = cluster.servers.filter(({ name }) => name !== cluster.primary);
  assert.ok(home && next);
  const page = await open(home);
  await logIn(page, "ann", "wrong");
  await sees(page, "[role=alert]", "the user or password is wrong");
  await inspect(page, "login");

  await logIn(page, "bob");
  await sees(page, "main", "accepts writes", "need the role monitor");
  assert.equal(await page.locator(".headline button").count(), 0);
  await goTo(page, "Keys");
  await sees(page, "tbody tr", "greeting", "hello");
  await goTo(page, "Usage");
  await sees(page, "main", "Total", "greeting", "The disks need the role monitor");
  await goTo(page, "Settings");
  await sees(page, ".note", "monitor");
  await press(page, "Log out");

  await logIn(page, "cy");
  await goTo(page, "Keys");
  await page.getByRole("link", { name: "config/" }).click();
  await press(page, "config/motto");
  await sees(page, "pre", "enjoy");
  await sees(page, "main", "Only the keys that you may read");
  assert.equal(await page.locator("tbody tr").count(), 1);
  for (const [view, ...folders] of /** @type {const} */ ([
    ["Keys", "config/"],
    ["Usage", "team1", "team2"],
  ])) {
    await goTo(page, view);
    await sees(page, ".folders", "shop/", ...folders);
    await page.getByRole("link", { name: "shop/" }).click();
    await sees(page, "tbody tr", "shop/tea");
  }
  await press(page, "Log out");

  await logIn(page, "ann");
  await goTo(page, "Overview");
  await press(page, "Switch over…");
  await page.getByLabel("Next primary").selectOption(next.name);
  await inspect(page, "switchover");
  await confirm(page, `${next.name} will become the primary`, "Switch over", `${next.name} is the primary now`);
  await sees(page, ".headline", `${next.name} is the primary and accepts writes`, `took over from ${cluster.primary}`);
  await sees(page, panel("Latest events"), next.name);

  await press(page, "Pause failover…");
  await confirm(page, "no other node will take over", "Pause", "is now off");
  await sees(page, ".headline", "Automatic failover is paused");
  await sees(page, `${panel("Who would take over")} li`, "failover is paused");
  await press(page, "Resume failover…");
  await confirm(page, "replaced automatically again", "Resume", "is now on");

  await goTo(page, "Backups");
  await press(page, "Back up now…");
  await page.getByLabel("Label").fill(HOSTILE);
  await confirm(page, `${home.name} will copy its data`, "Back up", "has begun");
  await sees(page, panel("Backups"), "was completed", HOSTILE);

  await goTo(page, "Settings");
  await press(page, "Change history_retention");
  await page.getByLabel("New value").fill(HOSTILE);
  await confirm(page, HOSTILE, "Change", "history_retention");
  await press(page, "Change token_lifetime");
  await page.getByLabel("New value").fill("5s");
  await inspect(page, "setting");
  await confirm(page, "change 1h to 5s on all members", "Change", "is now 5s");
  assert.match(await understudy("config", "get", "token_lifetime"), /5s/);

  await press(page, "Log out");
  await logIn(page, "ann");
  await sees(page, "[role=alert]", "the token has expired");
  assert.equal(await page.locator(".view").count(), 0);
  // The name alone brings nothing back, not even until a node has refused it.
  const seen = await page.evaluateHandle(() => {
    const seen = { view: false };
    const look = () => (seen.view ||= document.querySelector(".view") !== null);
    new MutationObserver(look).observe(document.body, { childList: true, subtree: true });
    return seen;
  });
  await logIn(page, "ann", "");
  await sees(page, "[role=alert]", "the cluster needs a user");
  assert.deepEqual(await seen.jsonValue(), { view: false });
  await logIn(page, "ann");
  await sees(page, ".source", "ann");
});
