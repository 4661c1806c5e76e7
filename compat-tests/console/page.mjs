// Shared helpers for the browser tests: starting consoles and Chromium, and locating parts of the page.
//
//   node TEST.mjs SERVER_URLS ETCHEDUTL NODE_MODULES [PICTURES]
//
// SERVER_URLS must use http. If ETCDCTL_CACERT is set, the consoles use https instead, with the certificates from
// etcdctl's environment variables. If PAGE is set, the page's files are loaded from that directory, so that you can
// change them without rebuilding the console. SERVER is "etcd" or "etched". ONLY selects the tests whose names contain
// its value.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { base64, Store } from "./store.mjs";

export const [urls, etchedutl, modules, pictures] = process.argv.slice(2);
export const library = createRequire(`${modules}/`);
const { chromium } = library("playwright-core");

export const store = new Store(urls.split(",")[0]);

/** Starts a console. `next` waits for its next login URL, and `close` stops it. */
export async function startConsole(...flags) {
  const endpoints = process.env.ETCDCTL_CACERT ? urls.replaceAll("http:", "https:") : urls;
  const args = ["console", "--endpoints", endpoints, ...flags];
  const child = spawn(etchedutl, args, { stdio: ["ignore", "pipe", "inherit"] });
  const close = () => child.kill();
  process.on("exit", close);
  const addresses = [];
  const waiting = [];
  createInterface(child.stdout).on("line", (line) => {
    const address = line.match(/http:\S+#\S+/)?.[0];
    if (address) waiting.length > 0 ? waiting.shift()(address) : addresses.push(address);
  });
  const next = () => (addresses.length > 0 ? addresses.shift() : new Promise((resolve) => waiting.push(resolve)));
  const ended = new Promise((_, reject) => child.on("exit", () => reject(new Error("the console exited"))));
  ended.catch(() => {});
  return { close, next, pid: child.pid, address: await Promise.race([next(), ended]) };
}

/** Flags that stop Chromium from making background requests, such as update checks. */
const CHROMIUM_FLAGS = [
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  "--disable-quic",
  "--disable-gpu",
  "--no-first-run",
];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: CHROMIUM_FLAGS });
/** Page errors, and requests to origins other than the page's console. */
const faults = [];

export const SCREEN = { width: 1120, height: 640 };

/** Opens a page with isolated storage, as if in a different browser. */
export async function newPage(address) {
  const page = await browser.newPage({ viewport: SCREEN, timezoneId: "UTC" });
  page.setDefaultTimeout(30_000);
  page.on("pageerror", (error) => faults.push(error.message));
  page.on("dialog", (dialog) => {
    faults.push(`${dialog.type()} ${dialog.message()}`);
    // An unanswered question would block the reload after a failed test.
    return dialog.accept();
  });
  const folder = process.env.PAGE;
  if (folder) {
    const name = (route) => new URL(route.request().url()).pathname;
    await page.route(/\.js$/, (route) => route.fulfill({ path: `${folder}/built${name(route)}` }));
    await page.route(/\.css$/, (route) => route.fulfill({ path: `${folder}${name(route)}` }));
  }
  if (address) {
    const { origin } = new URL(address);
    page.on("request", (request) => new URL(request.url()).origin === origin || faults.push(request.url()));
    await page.goto(address);
  }
  return page;
}

export const routeOf = (key, query = "") => `#/keys/${encodeURIComponent(base64(key))}${query}`;
export const prefixOf = (prefix) => `#/keys?prefix=${encodeURIComponent(base64(prefix))}`;

export async function show(page, hash) {
  await page.evaluate((to) => {
    location.hash = to;
  }, hash);
}

export const row = (page, name) => page.getByRole("treeitem").filter({ has: page.getByText(name, { exact: true }) });
export const value = (page) => page.locator("pre.value");

/** Takes a screenshot for the manual after running `prepare`, if a directory for pictures was given. */
export async function picture(page, name, prepare = async () => {}) {
  if (!pictures) return;
  await prepare();
  await page.screenshot({ path: `${pictures}/console-${name}.png` });
}

/** Runs the tests and exits. Each test prints "ok NAME", or "not ok NAME" and its error. */
export async function run(tests, fixture) {
  let failed = 0;
  for (const [name, test] of Object.entries(tests)) {
    if (!name.includes(process.env.ONLY ?? "")) continue;
    const startedAt = Date.now();
    try {
      const note = await test(fixture);
      assert.deepEqual(faults, [], "the page raised errors or contacted another origin");
      process.stdout.write(`ok ${name} (${note ?? `${Date.now() - startedAt} ms`})\n`);
    } catch (error) {
      failed += 1;
      faults.length = 0;
      process.stdout.write(`not ok ${name}\n${error.stack}\n`);
      await picture(fixture.page, `failed-${failed}`);
      await fixture.page.setViewportSize(SCREEN);
      await fixture.page.reload();
      // Close the other pages, because Chromium throttles a page that is in the background.
      const others = browser.contexts().flatMap((context) => context.pages());
      for (const other of others) if (other !== fixture.page) await other.close();
    }
  }
  await browser.close();
  process.exit(failed === 0 ? 0 : 1);
}

process.on("SIGTERM", () => process.exit(1));
