// Measures the processor time that ten open pages cost the primary, which every page asks.

import { readFile } from "node:fs/promises";
import { setTimeout } from "node:timers/promises";
import { cluster, goTo, inBrowser, sees, server } from "../tests/harness.js";

const SECONDS = 30;
const VIEWS = [
  "Overview",
  "Usage",
  "Activity",
  "Changes",
  "History",
  "Backups",
  "Consumers",
  "Doctor",
  "Keys",
  "Settings",
];
const primary = server(cluster.primary);

/** In percent of one core. Linux counts the time of a process in hundredths of a second. */
async function usage() {
  const ticks = async () => {
    const fields = (await readFile(`/proc/${primary.pid}/stat`, "utf8")).split(") ").at(-1)?.split(" ") ?? [];
    return Number(fields[11]) + Number(fields[12]);
  };
  const before = await ticks();
  await setTimeout(SECONDS * 1000);
  return ((await ticks()) - before) / SECONDS;
}

await inBrowser(async (open) => {
  const idle = await usage();
  for (const view of VIEWS) {
    const page = await open(primary);
    await goTo(page, view);
    await sees(page, ".panel");
  }
  const busy = await usage();
  console.log(`the primary uses ${idle.toFixed(1)} % of a core without pages, and ${busy.toFixed(1)} % with ten`);
});
