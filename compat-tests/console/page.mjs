// What the tests of the page share: consoles, Chromium, and the parts of the page.
//
//   node TEST.mjs SERVER_URLS ETCHEDUTL NODE_MODULES [PICTURES]
//
// The URLs begin with http. If ETCDCTL_CACERT is set, the consoles use https, with the certificates that the variables of
// etcdctl name. With PAGE, the files of the page come from that folder, so that a change of them needs no build of the console.
// SERVER is "etcd" or "etched". With ONLY, only the tests run whose names contain this text.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { base64, Store } from "./store.mjs";

export const [urls, etchedutl, modules, pictures] = process.argv.slice(2);
export const library = createRequire(`${modules}/`);
const { chromium } = library("playwright-core");

export const store = new Store(urls.split(",")[0]);

/** Starts a console. `next` waits for its next address, and `close` ends it. */
export async function startConsole(...flags) {
  const endpoints = process.env.ETCDCTL_CACERT ? urls.replaceAll("http:", "https:") : urls;
  const words = ["console", "--endpoints", endpoints, ...flags];
  const child = spawn(etchedutl, words, { stdio: ["ignore", "pipe", "inherit"] });
  const close = () => child.kill();
  process.on("exit", close);
  const addresses = [];
  const waiting = [];
  createInterface(child.stdout).on("line", (line) => {
    const address = line.match(/http:\S+#\S+/)?.[0];
    if (address) waiting.length > 0 ? waiting.shift()(address) : addresses.push(address);
  });
  const next = () => (addresses.length > 0 ? addresses.shift() : new Promise((resolve) => waiting.push(resolve)));
  const ended = new Promise((_, reject) => child.on("exit", () => reject(new Error("the console has ended"))));
  ended.catch(() => {});
  return { close, next, pid: child.pid, address: await Promise.race([next(), ended]) };
}

/** Chromium asks the network for updates unless it is told not to. */
const QUIET = [
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  "--disable-quic",
  "--disable-gpu",
  "--no-first-run",
];
const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: QUIET });
/** Errors of the pages, and requests to others than their console. */
const faults = [];

export const SCREEN = { width: 1120, height: 640 };

/** A page with storage of its own, as in another browser. */
export async function newPage(address) {
  const page = await browser.newPage({ viewport: SCREEN, timezoneId: "UTC" });
  page.setDefaultTimeout(30_000);
  page.on("pageerror", (error) => faults.push(error.message));
  page.on("dialog", (dialog) => faults.push(dialog.message()));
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

/** Takes a picture for the documents, if they are wanted. `first` is done before. */
export async function picture(page, name, first = async () => {}) {
  if (!pictures) return;
  await first();
  await page.screenshot({ path: `${pictures}/console-${name}.png` });
}

/** Runs the tests, and ends the process. Each one prints "ok NAME", or "not ok NAME" with its error. */
export async function run(tests, given) {
  let failed = 0;
  for (const [name, test] of Object.entries(tests)) {
    if (!name.includes(process.env.ONLY ?? "")) continue;
    const began = Date.now();
    try {
      const note = await test(given);
      assert.deepEqual(faults, [], "the page has errors, or asks others");
      process.stdout.write(`ok ${name} (${note ?? `${Date.now() - began} ms`})\n`);
    } catch (error) {
      failed += 1;
      faults.length = 0;
      process.stdout.write(`not ok ${name}\n${error.stack}\n`);
      await picture(given.page, `failed-${failed}`);
      await given.page.setViewportSize(SCREEN);
      await given.page.reload();
      // In a page behind another one, Chromium delays everything.
      const others = browser.contexts().flatMap((context) => context.pages());
      for (const other of others) if (other !== given.page) await other.close();
    }
  }
  await browser.close();
  process.exit(failed === 0 ? 0 : 1);
}

process.on("SIGTERM", () => process.exit(1));
