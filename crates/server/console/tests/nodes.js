// Pages whose node serves no reads or was removed, a backup whose node dies, and one that a client stores.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { cluster, goTo, inBrowser, panel, sees, server, understudy } from "./harness.js";

/** @typedef {import("./harness.js").Page} Page */

if (cluster.primary !== "n1") await understudy("switchover", "--to", "n1");
await understudy("put", "greeting", "hello");

/**
 * A real backup ends before a page can see it, so the answers are changed on their way.
 * @param {Page} page
 */
async function dyingBackup(page) {
  /** @type {Partial<MemberStatus>} */
  let change = {};
  const older = { ended_ms: Date.now() - 60_000, id: "older", problem: "" };
  await page.route("**/api/overview", async (route) => {
    if (route.request().method() !== "POST") return route.continue();
    const response = await route.fetch();
    /** @type {Overview} */
    const json = await response.json();
    Object.assign(json.status.members.find(({ name }) => name === "n2") ?? assert.fail(), change);
    Object.assign(json.monitor ?? assert.fail(), { backup: older });
    await route.fulfill({ response, json });
  });
  await goTo(page, "Backups");
  await sees(page, panel("Backups"), "older was completed");
  change = { backups: [{ phase: "copying", bytes_done: 1, bytes_total: 2 }] };
  await sees(page, panel("Backups"), "n2 is making a backup");
  change = { ...change, state: "unreachable" };
  await sees(page, panel("Backups"), "n2 was making", "has not been completed");
  assert.doesNotMatch(await page.innerText("main"), /older was completed/);
  await page.unrouteAll({ behavior: "ignoreErrors" });
}

/**
 * The rate limit keeps the backup running until the page has seen it. The page cannot know how it ends.
 * @param {Page} page
 */
async function fetchedBackup(page) {
  await goTo(page, "Backups");
  const words = ["backup", "create", "--to", "-", "--rate-limit", "1KiB", "--endpoints", server("n1").address];
  const command = spawn(cluster.binary, words, { stdio: ["ignore", "ignore", "inherit"] });
  await sees(page, panel("Backups"), "is sending a backup to a client").finally(() => command.kill());
  await page.getByText("is sending a backup").waitFor({ state: "detached" });

  // The page would report a lost backup at the fourth answer.
  for (let answers = 0; answers < 5; answers += 1) await page.waitForResponse("**/api/overview");
  assert.doesNotMatch(await page.innerText("main"), /has not been completed/);
  await page.close();
}

await inBrowser(async (open) => {
  const warm = await open(server("n3"));
  await goTo(warm, "Keys");
  await sees(warm, "tbody tr", "greeting", "hello");
  await warm.close();

  await fetchedBackup(await open(server("n1")));
  await dyingBackup(await open(server("n1")));

  await understudy("members", "remove", "n3");
  const removed = await open(server("n3"));
  await sees(removed, ".headline", /n3 takes no part in the cluster|n1 is the primary and accepts writes/);
  assert.doesNotMatch(await removed.innerText(".headline"), /accepts no writes/);
});
