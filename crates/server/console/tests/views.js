// A cluster without users: each view with live data and hostile text, other sites, and the death of the page's node.

import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import { createServer, get } from "node:http";
import {
  cluster,
  goTo,
  HOSTILE,
  inBrowser,
  inspect,
  panel,
  press,
  sees,
  server,
  statusOf,
  understudy,
} from "./harness.js";

/** @typedef {import("./harness.js").Page} Page */

/** A slash would make a folder of it. */
const HOSTILE_NAME = HOSTILE.replaceAll("/", "");

const primary = server("n1");
if (cluster.primary !== primary.name) await understudy("switchover", "--to", primary.name);
const standbys = cluster.servers.filter((other) => other !== primary);

/**
 * Runs a command again and again until the page has shown its effect.
 * @type {(words: string[], shown: Promise<void>) => Promise<void>}
 */
async function whileRepeating(words, shown) {
  let isOver = false;
  const repeat = async () => {
    while (!isOver) await understudy(...words);
  };
  await Promise.all([repeat(), shown.finally(() => (isOver = true))]);
}

/** @param {Page} page */
async function overview(page) {
  await sees(page, ".headline", `${primary.name} is the primary and accepts writes`, "All 3 members are healthy");
  await sees(page, ".facts", "Any 1 node", "1 of 2 standbys");
  for (const { name } of standbys) await sees(page, ".branches li", name, "sync standby", "streaming", /lag \d/);
  await sees(page, panel("Who would take over"), "would take over");
  await sees(page, panel("Who waits for whom"), "No commit is waiting");
  const records = Array.from({ length: 120 }, (_, index) => ({ key: `shop/${1000 + index}`, value: `item ${index}` }));
  await writeFile(`${cluster.dir}/records`, records.map((record) => JSON.stringify(record)).join("\n"));
  await Promise.all([
    understudy("load", "records", "--rate", "40"),
    sees(page, "figure", /Commits a second[1-9]/),
    sees(page, "figure", /mean[\d.]+ m?s/),
  ]);
  assert.equal(await page.locator(".plot canvas").count(), 4);
  await whileRepeating(["get", "shop/1000"], sees(page, "figure", /Reads a second[1-9]/));
  await sees(page, `${panel("Nodes")} tr`, primary.address, /\d\.\d+\.\d+/, /MiB.*iB/);
  assert.equal(await page.locator(".headline button").count(), 0);
  await inspect(page, "overview");
}

/** @param {Page} page */
async function keys(page) {
  await writeFile(`${cluster.dir}/large`, "x".repeat(4 << 20));
  await understudy("put", "odd/large", "--file", "large");
  await understudy("put", `odd/${HOSTILE_NAME}`, `${HOSTILE}\u001b[31m\u202e\nsecond line`);
  await understudy("put", "--hex-key", "6f64642fff00", "no text", "--ttl", "1h");
  await understudy("put", "--hex-key", "6f64642f5c6e", "no line break");
  // The keyboard is enough.
  await page.getByRole("link", { name: "Keys" }).press("Enter");
  await sees(page, ".folders", "odd/", "shop/");
  await page.getByRole("link", { name: "odd/" }).press("Enter");
  await sees(page, "tbody tr", "odd/\\xff\\x00", "no text", "60 min");
  await sees(page, "tbody tr", "odd/\\\\n", "no line break");
  await sees(page, "tbody tr", "odd/large", "4 MiB");
  await page.getByRole("button", { name: HOSTILE_NAME }).press("Enter");
  await sees(page, "pre", `${HOSTILE}\\x1b[31m\\xe2\\x80\\xae second line`);
  await page.getByRole("button", { name: "odd/large" }).press("Enter");
  await sees(page, ".value", "The first 64 KiB of 4 MiB");
  assert.equal(await page.getByLabel("Prefix").inputValue(), "odd/");
  await page.getByRole("button", { name: HOSTILE_NAME }).click();
  await sees(page, "pre", "second line");
  await inspect(page, "keys");
  await page.locator("pre").focus();
  await understudy("put", "odd/!first", "above");
  await sees(page, "tbody tr", "odd/!first");
  assert.equal(await page.evaluate(() => document.activeElement?.tagName), "PRE");

  await page.getByLabel("Prefix").fill("shop/");
  await sees(page, "tbody", "shop/1049");
  assert.equal(await page.locator("tbody tr").count(), 50);
  await press(page, "Next");
  await sees(page, "tbody tr", "shop/1050", "item 50");
  await understudy("put", "shop/1050", "sold out");
  await sees(page, "tbody tr", "shop/1050", "sold out");
  await understudy("delete", "shop/1051");
  await page.getByText("shop/1051").waitFor({ state: "detached" });
  await page.getByLabel("Prefix").fill("odd/\\xff");
  await sees(page, "tbody tr:only-child", "no text");
}

/** @param {Page} page */
async function incident(page) {
  const key = "shop/users/a&b=#%+?";
  const json = '{"id":12345678901234567890,"tags":[],"note":"<img src=x>, {\\"a\\": 1}"}';
  await understudy("put", key, json);
  await understudy("put", "shop/users/old/1", "x");
  await goTo(page, "Usage");
  await sees(page, `${panel("Folders")} tr`, "odd/", "4 MiB");
  await sees(page, panel("Largest values"), "odd/large", HOSTILE_NAME);
  await sees(page, `${panel("Disks")} tr`, "n3", "history_retention");
  await inspect(page, "usage");

  for (const name of ["shop/", "shop/users/"])
    await page.locator("td").getByRole("link", { name, exact: true }).click();
  await page.locator(panel("Folders")).getByRole("link", { name: key }).click();
  await page.reload();
  const indented = '{\n  "id": 12345678901234567890,\n  "tags": [],\n  "note": "<img src=x>, {\\"a\\": 1}"\n}';
  assert.equal(await page.textContent("pre"), indented);
  await page.getByLabel("Path").getByRole("link", { name: "users/" }).click();
  await sees(page, ".folders", "shop/users/old/");
  await press(page, key);
  await sees(page, "pre", "tags");
  await inspect(page, "folders");
  await press(page, "Show as stored");
  await sees(page, "pre", json);

  await understudy("delete", "--prefix", "shop/11");
  await goTo(page, "Changes");
  await sees(page, 'td[data-label="Deleted"]', "20 keys shop/");
  await sees(page, 'td[data-label="Written"]', HOSTILE_NAME);
  await sees(page, panel("Recent changes"), "only the newest commits");
  await inspect(page, "changes");

  await goTo(page, "Activity");
  await whileRepeating(["get", `odd/${HOSTILE_NAME}`], sees(page, panel("Busiest prefixes"), "odd/"));
  await sees(page, panel("Clients"), "127.0.0.1", "native API");
  await inspect(page, "activity");
}

/** @param {Page} page */
async function reports(page) {
  await understudy("backup", "create", "--label", HOSTILE);
  await understudy("restore-point", "<b>before the sale</b>");
  await understudy("wal", "switch");
  await understudy("slot", "create", "search", "--prefix", "shop/");
  await understudy("subscription", "create", "paris", "--from", process.env.CONSOLE_SOURCE ?? "", "--prefix", "paris/");
  await understudy("prepare", HOSTILE, "incr", "account/ada", "1");
  await goTo(page, "Consumers");
  await sees(page, panel("Slots"), "search", "logical", "reserved");
  await sees(page, panel("Subscriptions"), "paris", "streaming");
  await sees(page, panel("Prepared transactions"), HOSTILE);
  await inspect(page, "consumers");
  await goTo(page, "Backups");
  await sees(page, panel("Backups"), HOSTILE);
  await sees(page, ".span", /\d\d:\d\d:\d\d/);
  await sees(page, panel("What can be restored"), "A restore is possible from", "not encrypted");
  await inspect(page, "backups");
  await goTo(page, "Settings");
  await page.getByLabel("Filter").fill("sync");
  await sees(page, "tbody tr", "synchronous_standby_names", "ANY 1");
  await inspect(page, "settings");
  await page.getByLabel("Filter").fill("on_role_change");
  await sees(page, "tbody tr", "from flag --on-role-change");
  assert.doesNotMatch(await page.innerText("main"), /hunter2/);
  await understudy("pause");
  await goTo(page, "Doctor");
  await sees(page, ".findings", "automatic failover");
  await inspect(page, "doctor");
  await understudy("resume");
}

/** @param {Page} page */
async function otherSites(page) {
  const site = createServer((_, response) => response.end("another site")).listen(0, "127.0.0.1");
  await once(site, "listening");
  const origin = `http://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (site.address()).port}`;
  await page.goto(origin);
  const url = `http://${primary.http}/console/api/keys`;
  const request = { method: "POST", headers: { "content-type": "application/json" }, body: "{}" };
  await assert.rejects(
    page.evaluate(({ url, request }) => fetch(url, request), { url, request }),
    /Failed to fetch/,
  );
  await page.close();
  site.close();
  assert.equal((await fetch(url, { ...request, headers: { ...request.headers, origin } })).status, 403);
  assert.equal((await fetch(url, { ...request, headers: { "content-type": "text/plain" } })).status, 400);
  for (const body of ["", "[1", '{"prefix": "?"}', '{"prefx": ""}', " ".repeat(129 << 10)]) {
    assert.equal((await fetch(url, { ...request, body })).status, 400, body.trim());
  }
  const [rebound] = await once(
    get(`http://${primary.http}/console/`, { headers: { host: "other.example" } }),
    "response",
  );
  assert.equal(rebound.resume().statusCode, 403);
  const policy = (await fetch(`http://${primary.http}/console/`)).headers.get("content-security-policy");
  assert.match(policy ?? "", /^default-src 'none'; script-src 'self';.* frame-ancestors 'none';/);
  assert.equal(
    (await fetch(`http://${primary.http}/console/index.html`)).headers.get("content-security-policy"),
    policy,
  );
}

/** Only the primary was started with --console-shows-data. */
async function withoutUsers() {
  assert.equal(await statusOf(primary, "switchover", { to: "", from_timeline: 0 }), 403);
  assert.equal(await statusOf(primary, "set", { settings: { automatic_failover: "off" } }), 403);
  assert.equal(await statusOf(primary, "backup"), 403);
  for (const standby of standbys) {
    for (const name of ["keys", "usage", "activity", "changes"]) assert.equal(await statusOf(standby, name), 403);
    assert.equal(await statusOf(standby, "values", { keys: [btoa("shop/1000")], bytes_max: 9 }), 403);
    assert.equal(await statusOf(standby, "settings"), 403);
  }
}

/** @param {Page} page */
async function failover(page) {
  await goTo(page, "Overview");
  process.kill(primary.pid, "SIGKILL");
  await sees(
    page,
    ".headline",
    "accepts writes",
    `${primary.name} needs attention`,
    `took over from ${primary.name}`,
    "paused for",
  );
  await sees(page, ".source", new RegExp(`Live from (${standbys.map(({ name }) => name).join("|")})`));
  await sees(page, ".branches li", primary.name, "unreachable", "no stream");
  await inspect(page, "failover");
  await goTo(page, "History");
  await sees(page, ".timeline.current", "outage", "leaves timeline");
  await sees(page, panel("Events"), "automatic_failover");
  await inspect(page, "history");

  await goTo(page, "Overview");
  const [second, last] = standbys.map(({ pid }) => pid);
  process.kill(second ?? assert.fail(), "SIGKILL");
  await sees(page, ".headline.bad", "No writes for at least");
  await inspect(page, "no-majority");
  process.kill(last ?? assert.fail(), "SIGKILL");
  await sees(page, ".headline", "No node answers", "It shows the state at");
  await inspect(page, "old");
}

await inBrowser(async (open) => {
  const page = await open(primary);
  await overview(page);
  await keys(page);
  await incident(page);
  await reports(page);
  await otherSites(await open(primary));
  await withoutUsers();
  await failover(page);
});
