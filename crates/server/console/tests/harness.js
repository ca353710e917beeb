// What the browser tests share. The cluster test `console` starts the servers, and describes them in CONSOLE_CLUSTER.
//
// With CONSOLE_SCREENSHOTS, pictures of the views go to that directory.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {{ name: string, address: string, http: string, pid: number }} Server */

/** @type {{ binary: string, chromium: string, dir: string, servers: Server[], primary: string }} */
export const cluster = JSON.parse(process.env.CONSOLE_CLUSTER ?? "");
export const HOSTILE = `<img src=x onerror="document.title='run'"></td><script>alert(1)</script>`;
const [WIDE, NARROW] = [
  { width: 1280, height: 900 },
  { width: 390, height: 800 },
];
const TIMEOUT_MS = 60_000;

/** @param {string} name */
export const server = (name) => cluster.servers.find((server) => server.name === name) ?? assert.fail(name);

/**
 * Runs a command against the cluster, and returns its output.
 * @param {string[]} words
 */
export async function understudy(...words) {
  const UNDERSTUDY_ENDPOINTS = cluster.servers.map((server) => server.address).join();
  const options = { cwd: cluster.dir, env: { ...process.env, UNDERSTUDY_ENDPOINTS } };
  return (await promisify(execFile)(cluster.binary, words, options)).stdout;
}

/**
 * Makes a call as a program would, and returns the status.
 * @type {(at: Server, name: string, input?: object) => Promise<number>}
 */
export async function statusOf(at, name, input = {}) {
  const request = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(input) };
  const response = await fetch(`http://${at.http}/console/api/${name}`, request);
  await response.arrayBuffer();
  return response.status;
}

/**
 * Runs `test`, which fails also after an error in a page, a violation of its policy, or an alert.
 * @param {(open: (at: Server, prepare?: (page: Page) => Promise<unknown>) => Promise<Page>) => Promise<void>} test
 */
export async function inBrowser(test) {
  const browser = await chromium.launch({ executablePath: cluster.chromium, args: ["--no-proxy-server"] });
  /** @type {string[]} */
  const problems = [];
  /** @type {Page[]} */
  const pages = [];
  try {
    await test(async (at, prepare) => {
      const page = await browser.newPage({ viewport: WIDE });
      pages.push(page);
      page.setDefaultTimeout(TIMEOUT_MS);
      page.on("pageerror", (error) => problems.push(error.stack ?? error.message));
      page.on("dialog", (dialog) => problems.push(`a script has opened a dialog: ${dialog.message()}`));
      page.on("console", (line) => /Content Security|Trusted/.test(line.text()) && problems.push(line.text()));
      await prepare?.(page);
      await page.goto(`http://${at.http}/`);
      return page;
    });
    assert.deepEqual(problems, []);
  } catch (error) {
    const shown = await Promise.allSettled(pages.map((page) => page.innerText("body")));
    console.error("the pages show:", shown, problems);
    throw error;
  } finally {
    await browser.close();
  }
}

/**
 * Waits until the element shows all of these texts.
 * @type {(page: Page, selector: string, ...texts: (string | RegExp)[]) => Promise<void>}
 */
export async function sees(page, selector, ...texts) {
  const found = texts.reduce((locator, hasText) => locator.filter({ hasText }), page.locator(selector));
  await found.first().waitFor();
}

/** @param {string} title */
export const panel = (title) => `section[aria-label="${title}"]`;

/** @type {(page: Page, title: string) => Promise<void>} */
export const goTo = (page, title) => page.getByRole("navigation").getByRole("link", { name: title }).click();

/** @type {(page: Page, name: string) => Promise<void>} */
export const press = (page, name) => page.getByRole("button", { name, exact: true }).click();

/**
 * Checks that the view fits a phone, and that no text has become markup.
 * @type {(page: Page, name: string) => Promise<void>}
 */
export async function inspect(page, name) {
  assert.equal(await page.locator("main img, main script").count(), 0, name);
  for (const [size, viewport] of Object.entries({ narrow: NARROW, wide: WIDE })) {
    await page.setViewportSize(viewport);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
    if (!process.env.CONSOLE_SCREENSHOTS) continue;
    for (const colorScheme of /** @type {const} */ (["dark", "light"])) {
      await page.emulateMedia({ colorScheme });
      const path = `${process.env.CONSOLE_SCREENSHOTS}/${name}-${size}-${colorScheme}.png`;
      await page.screenshot({ path, fullPage: true });
    }
  }
}
