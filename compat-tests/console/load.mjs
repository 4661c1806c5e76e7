// Measures the console with a store that has a million keys, of which 100,000 are in one folder. How to run it alone is said in
// page.mjs. FOLDER is that folder, and LAST the name of its last key.

import { readFileSync } from "node:fs";
import { loadavg } from "node:os";
import { newPage, prefixOf, routeOf, row, show, startConsole, store } from "./page.mjs";
import { backedUp, PATIENCE, place } from "./place.mjs";

const { FOLDER, LAST } = process.env;
const OPENINGS = 9;
/** How far the tree is scrolled in one frame. At 60 frames in a second, these are 1,900 rows in a second. */
const PIXELS = 900;

const middle = (numbers) => numbers.toSorted((a, b) => a - b)[Math.floor(numbers.length / 2)];
const say = (what, figure, target) => process.stdout.write(`| ${what} | ${figure} | ${target} |\n`);

/** Milliseconds of processor time that a process has used. Linux counts them in hundredths of a second. */
function processorTime(pid) {
  const fields = readFileSync(`/proc/${pid}/stat`, "utf8").split(") ")[1].split(" ");
  return (Number(fields[11]) + Number(fields[12])) * 10;
}

function mostMemory(pid) {
  const kibibytes = Number(readFileSync(`/proc/${pid}/status`, "utf8").match(/VmHWM:\s+(\d+)/)[1]);
  return `${((kibibytes * 1024) / 1e6).toFixed(0)} MB`;
}

/** Gives a function that tells how many milliseconds of processor time the main thread of a page has used. */
async function threadTime(page) {
  const browser = await page.context().newCDPSession(page);
  await browser.send("Performance.enable");
  return async () => {
    const { metrics } = await browser.send("Performance.getMetrics");
    return metrics.find(({ name }) => name === "ThreadTime").value * 1000;
  };
}

/** Milliseconds from the request for the page to the first folders that the user can choose from, and how long its main thread has worked for it. */
async function firstView(console) {
  const page = await newPage();
  const worked = await threadTime(page);
  await page.addInitScript(() => {
    new MutationObserver((_, observer) => {
      if (document.querySelectorAll("[role=treeitem][aria-level='3']:not(.more)").length < 2) return;
      observer.disconnect();
      requestAnimationFrame(() => {
        window.firstRow = performance.now();
      });
    }).observe(document, { childList: true, subtree: true });
  });
  await page.goto(await console.next());
  const time = await (await page.waitForFunction(() => window.firstRow)).jsonValue();
  const view = { time, worked: await worked() };
  await page.close();
  return view;
}

/** Scrolls from the first to the last row; the milliseconds between frames. */
function scroll([last, pixels]) {
  return new Promise((resolve) => {
    const tree = document.querySelector("[role=tree]");
    const frames = [];
    let before = performance.now();
    const next = (now) => {
      frames.push(now - before);
      before = now;
      tree.scrollTop += pixels;
      if (tree.lastElementChild.textContent.includes(last)) resolve(frames);
      else requestAnimationFrame(next);
    };
    requestAnimationFrame(next);
  });
}

const console = await startConsole();
const page = await newPage(console.address);
await page.getByRole("treeitem").first().waitFor();
const before = { sent: await store.sentBytes(), worked: processorTime(console.pid) };
const views = [];
for (let opening = 0; opening < OPENINGS; opening += 1) views.push(await firstView(console));
const read = ((await store.sentBytes()) - before.sent) / OPENINGS / 1024;
const times = views.map(({ time }) => time);
const ofPage = middle(views.map(({ worked }) => worked));
const ofConsole = (processorTime(console.pid) - before.worked) / OPENINGS;
say(`first view, middle of ${OPENINGS}`, `${middle(times).toFixed(0)} ms`, "200 ms");
say(`first view, fastest of ${OPENINGS}`, `${Math.min(...times).toFixed(0)} ms`, "200 ms");
say("processor time for it: page, console", `${ofPage.toFixed(0)} ms, ${ofConsole.toFixed(0)} ms`, "");
say("read from the store for it", `${read.toFixed(0)} KiB`, "one page");

await page.bringToFront();
await show(page, prefixOf(FOLDER));
await row(page, LAST.replace(/\d/g, "0")).waitFor();
const worked = await threadTime(page);
const start = await worked();
const frames = (await page.evaluate(scroll, [LAST, PIXELS])).toSorted((a, b) => a - b);
const perFrame = ((await worked()) - start) / frames.length;
const seconds = frames.reduce((sum, frame) => sum + frame, 0) / 1000;
const slowest = frames[Math.floor(frames.length * 0.99)];
say("frames while 100,000 rows pass", `${(frames.length / seconds).toFixed(0)} in a second`, "smooth");
say("processor time for a frame", `${perFrame.toFixed(1)} ms`, "16 ms");
say("99 of 100 frames come within", `${slowest.toFixed(0)} ms`, "smooth");

say("load of the machine in the last minute", loadavg()[0].toFixed(1), "");
say("most memory of the console", mostMemory(console.pid), "50 MB");

const began = Date.now();
await show(page, prefixOf("/registry/pods/"));
await row(page, "team-101/").waitFor();
say("first rows of a folder with 900 folders", `${Date.now() - began} ms`, "");

// The largest values that a server takes, with as many items as the console decodes.
const items = (word) =>
  JSON.stringify(Array.from({ length: 100_000 }, (_, item) => `${item % 1000 ? "item" : word}-${item}`));
for (const word of ["a", "b"]) await store.put("/large", items(word));
await show(page, routeOf("/large", "?tab=history"));
await page.locator(".difference").waitFor();

say("most memory after comparing two large values", mostMemory(console.pid), "50 MB");

await backedUp(async () => {});
const revision = await store.put("/compacted", "");
await store.call("/v3/kv/compaction", { revision });
const reader = await startConsole("--backup", place);
const past = await newPage(reader.address);
await row(past, "/").waitFor();
const asked = Date.now();
await show(past, `${prefixOf("/registry/")}&revision=${revision - 1}`);
await row(past, "pods/").waitFor({ timeout: PATIENCE });
say("first view of a revision in the backup", `${((Date.now() - asked) / 1000).toFixed(0)} s`, "");
say("most memory of the console for it", mostMemory(reader.pid), "50 MB");
process.exit(0);
