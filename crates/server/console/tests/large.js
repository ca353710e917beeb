// Made-up answers for what three servers do not show: 50 members, an hour of samples, cascades, waits, and an election that lasts.

import assert from "node:assert/strict";
import { cluster, goTo, HOSTILE, inBrowser, inspect, panel, sees, server } from "./harness.js";

const SITES = ["frankfurt", "london", "paris", "virginia"];
const now = Math.floor(Date.now() / 1000);
const iso = (/** @type {number} */ seconds) => new Date(seconds * 1000).toISOString();

/** @type {Record<number, Partial<MemberStatus>>} */
const SPECIAL = {
  1: { role: "primary", state: "running", sync_state: "" },
  2: { sync_state: "quorum", raft_role: "leader" },
  3: { sync_state: "quorum" },
  4: { role: "witness", state: "running", sync_state: "" },
  5: { relayed: true, upstream: "db-2", non_voter: true, failover_priority: 0 },
  6: { state: "delayed", data_age_ms: 3_600_000, apply_delay_ms: 3_600_000 },
  17: { state: "unreachable", problem: HOSTILE },
  23: { state: "catchup", lag_bytes: 3 << 28 },
  42: { state: "seeding", seed: { bytes_total: 100, bytes_done: 37 } },
};

/** @type {TimelineEntry[]} */
const timelines = Array.from({ length: 9 }, (_, index) => ({
  timeline: index + 1,
  parent: index,
  switch_lsn: 2 ** 30 * (index + 1),
  node: `db-${9 - index}`,
  reason: index === 7 ? HOSTILE : `the server of primary db-${10 - index} has ended`,
  time: iso(now - 1500 * (9 - index)),
  outage_ms: 60 + 90 * index,
}));

/** @type {Sample[]} */
const samples = Array.from({ length: 3600 }, (_, index) => {
  const load = 1 + 0.3 * Math.sin(index / 300) + 0.05 * Math.sin(index * index);
  return [
    now - 3599 + index,
    Math.round(4000 * load),
    1500 * load,
    4200 * load,
    40_000 * load,
    Math.round(25_000 / load),
  ];
});

let [size, isElecting] = [50, false];

/**
 * @param {Overview} real
 * @param {number} samplesAfter
 * @returns {Overview}
 */
function madeUp({ status, monitor, ...rest }, samplesAfter) {
  const [model] = status.members;
  assert.ok(model && monitor);
  const members = Array.from({ length: size }, (_, index) => ({
    ...model,
    name: `db-${index + 1}`,
    site: SITES[index % SITES.length] ?? "",
    role: "standby",
    state: "streaming",
    sync_state: "async",
    raft_role: "follower",
    http_address: "",
    lag_bytes: (index * 7919) % 40_000,
    ...SPECIAL[index + 1],
  }));
  const candidates = members
    .slice(1)
    .map(({ name }, index) => ({ name, why_not: index ? "could, but db-2 has more WAL" : "" }));
  const commits = [{ lsn: 2 ** 34, level: "on", waited_ms: 1200, nodes: ["db-3"], why: "db-3 has not flushed it" }];
  const election = {
    primary: "",
    writable: false,
    election: { timeline: 10, reason: HOSTILE, blocked: "db-3 has not sealed" },
  };
  const sync = { ...status.sync, members: ["db-2", "db-3"], acks: 2 };
  const tolerance = { tolerates_for_writes: 2, tolerates_for_data: 2 };
  return {
    ...rest,
    timelines,
    status: {
      ...status,
      ...tolerance,
      site_losses: [
        { site: "east", outcome: "acknowledged commits may be lost; writes go on", advice: HOSTILE },
        { site: "west", outcome: "no commit is lost; writes go on", advice: "" },
      ],
      timeline: 9,
      primary: "db-1",
      answered_by: "db-1",
      members,
      sync,
      ...(isElecting && election),
    },
    monitor: {
      ...monitor,
      explain: { summary: "db-1 is the primary; if it failed now, db-2 would take over", candidates },
      waiting: { total: 1, commits },
      samples: samples.filter(([time]) => time > samplesAfter),
    },
  };
}

/** @param {import("./harness.js").Page} page */
async function doctor(page) {
  /** @type {import("playwright-core").Route[]} */
  const held = [];
  await page.route("**/api/doctor", (route) =>
    isElecting ? void held.push(route) : route.fulfill({ json: { findings: [], examined: ["db-1"] } }),
  );
  await goTo(page, "Doctor");
  await sees(page, panel("Failing now"), "Nothing is failing");

  isElecting = true;
  await sees(page, ".headline", "Electing a primary");
  assert.doesNotMatch(await page.innerText("main"), /Nothing is failing/);
  await sees(page, ".headline", "No writes for at least");
  assert.equal(held.length, 1);
  const findings = [{ failing: true, problem: "there is no primary", advice: "wait" }];
  await held[0]?.fulfill({ json: { findings, examined: ["db-1"] } });
  await sees(page, panel("Failing now"), "there is no primary");
  isElecting = false;
}

/** @param {import("./harness.js").Page} page */
async function restorePoints(page) {
  const restorable = { spans: [], restore_points: [], partial: true, problem: "" };
  await page.route("**/api/backups", (route) =>
    route.fulfill({ json: { url: "s3://backups", backups: [], unreadable: [], restorable } }),
  );
  await goTo(page, "Backups");
  await sees(page, panel("Restore points"), "Only the newest WAL", "understudy backup list --search-time");
}

await inBrowser(async (open) => {
  const page = await open(server(cluster.primary), async (page) => {
    await page.route("**/api/history", (route) =>
      route.fulfill({ json: { timelines, events: [{ time: iso(now), text: HOSTILE }] } }),
    );
    const request = { method: "POST", headers: { "content-type": "application/json" }, body: "{}" };
    const real = await (await fetch(`http://${server(cluster.primary).http}/console/api/overview`, request)).json();
    await page.route("**/api/overview", (route) =>
      route.fulfill({ json: madeUp(real, route.request().postDataJSON().samples_after) }),
    );
  });
  await sees(page, ".headline", "db-17, db-23, db-42 need attention");
  assert.equal(await page.locator(".topology .node").count(), 50);
  assert.equal(await page.locator(".sites > li").count(), SITES.length);
  await sees(page, ".chips li", "db-42", "seeding 37 %");
  await sees(page, ".chips li", "db-5", "non-voter, via db-2");
  await sees(page, ".chips li", "db-23", "768 MiB", "catching up");
  await sees(page, ".sites .problem", HOSTILE);
  await sees(page, panel("If a site were lost now"), "at risk", HOSTILE, "no commit is lost");
  await sees(page, panel("Who waits for whom"), "db-3 has not flushed it", "1.2 s");
  const picture = await page.locator(".topology").boundingBox();
  assert.ok(picture && picture.height < 900, "all members fit on one screen");
  await inspect(page, "fifty");

  size = 6;
  await sees(page, ".branches .branches li", "db-5");
  await sees(page, ".branches li", "db-6", "lag 60 min");
  await inspect(page, "cascade");
  isElecting = true;
  await sees(
    page,
    ".headline",
    "Electing a primary for timeline 10",
    HOSTILE,
    "db-3 has not sealed",
    "No writes for at least",
  );
  await sees(page, ".node.vacant", "election in progress");
  await inspect(page, "election");
  isElecting = false;

  await goTo(page, "History");
  await sees(page, panel("Timelines"), "Timeline 9", HOSTILE, "3 earlier");
  await sees(page, ".headline", "accepts writes");
  await inspect(page, "timelines");

  await doctor(page);
  await restorePoints(page);
});
