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

const primary = server("n1");
if (cluster.primary !== primary.name) await understudy("switchover", "--to", primary.name);
const standbys = cluster.servers.filter((other) => other !== primary);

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
  assert.equal(await page.locator(".plot canvas").count(), 3);
  assert.equal(await page.locator(".headline button").count(), 0);
  await inspect(page, "overview");
}

/** @param {Page} page */
async function keys(page) {
  await writeFile(`${cluster.dir}/large`, "x".repeat(4 << 20));
  await understudy("put", "odd/large", "--file", "large");
  await understudy("put", `odd/${HOSTILE}`, `${HOSTILE}\u001b[31m\u202e\nsecond line`);
  await understudy("put", "--hex-key", "6f64642fff00", "no text", "--ttl", "1h");
  await understudy("put", "--hex-key", "6f64642f5c6e", "no line break");
  // The keyboard is enough.
  await page.getByRole("link", { name: "Keys" }).press("Enter");
  await sees(page, "tbody tr", "odd/\\xff\\x00", "no text", "60 min");
  await sees(page, "tbody tr", "odd/\\\\n", "no line break");
  await sees(page, "tbody tr", "odd/large", "4 MiB");
  await page.getByRole("button", { name: HOSTILE }).press("Enter");
  await sees(page, "pre", `${HOSTILE}\\x1b[31m\\xe2\\x80\\xae second line`);
  await page.getByRole("button", { name: "odd/large" }).press("Enter");
  await sees(page, ".value", "The first 64 KiB of 4 MiB");
  await page.getByLabel("Prefix").fill("odd/");
  await page.getByText("shop/1000").waitFor({ state: "detached" });
  await page.getByRole("button", { name: HOSTILE }).click();
  await sees(page, "pre", "second line");
  await inspect(page, "keys");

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
    assert.equal(await statusOf(standby, "keys"), 403);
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
  await reports(page);
  await otherSites(await open(primary));
  await withoutUsers();
  await failover(page);
});
