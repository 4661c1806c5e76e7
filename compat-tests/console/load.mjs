// Measures the console on a store with a million keys, 100,000 of them in one folder. FOLDER is that folder, and LAST
// is the name of its last key. See page.mjs for how to run this file by itself.

import { readFileSync } from "node:fs";
import { loadavg } from "node:os";
import { newPage, prefixOf, routeOf, row, show, startConsole, store } from "./page.mjs";
import { BACKUP_TIMEOUT_MILLIS, backupDir, withBackup } from "./place.mjs";

const { FOLDER, LAST } = process.env;
const OPENINGS = 9;
/** The scroll distance per frame. At 60 frames per second, this is 1,900 rows per second. */
const PIXELS = 900;

const median = (numbers) => numbers.toSorted((a, b) => a - b)[Math.floor(numbers.length / 2)];
const report = (what, figure, target) => process.stdout.write(`| ${what} | ${figure} | ${target} |\n`);

/** Returns a process's CPU time in milliseconds. Linux reports it in hundredths of a second. */
function processorTime(pid) {
  const fields = readFileSync(`/proc/${pid}/stat`, "utf8").split(") ")[1].split(" ");
  return (Number(fields[11]) + Number(fields[12])) * 10;
}

function peakMemory(pid) {
  const kibibytes = Number(readFileSync(`/proc/${pid}/status`, "utf8").match(/VmHWM:\s+(\d+)/)[1]);
  return `${((kibibytes * 1024) / 1e6).toFixed(0)} MB`;
}

/** Returns a function that reads the CPU time of a page's main thread, in milliseconds. */
async function threadTime(page) {
  const browser = await page.context().newCDPSession(page);
  await browser.send("Performance.enable");
  return async () => {
    const { metrics } = await browser.send("Performance.getMetrics");
    return metrics.find(({ name }) => name === "ThreadTime").value * 1000;
  };
}

/**
 * Measures the time from requesting the page until its first folders appear, and the main thread's CPU time, both in
 * milliseconds.
 */
async function firstView(console) {
  const page = await newPage();
  const cpu = await threadTime(page);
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
  const view = { time, cpu: await cpu() };
  await page.close();
  return view;
}

/** Scrolls from the first row to the last, and returns the intervals between frames in milliseconds. */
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
const before = { sent: await store.sentBytes(), cpu: processorTime(console.pid) };
const views = [];
for (let opening = 0; opening < OPENINGS; opening += 1) views.push(await firstView(console));
const read = ((await store.sentBytes()) - before.sent) / OPENINGS / 1024;
const times = views.map(({ time }) => time);
const pageCpu = median(views.map(({ cpu }) => cpu));
const consoleCpu = (processorTime(console.pid) - before.cpu) / OPENINGS;
report(`first view, median of ${OPENINGS}`, `${median(times).toFixed(0)} ms`, "200 ms");
report(`first view, fastest of ${OPENINGS}`, `${Math.min(...times).toFixed(0)} ms`, "200 ms");
report("CPU time for the first view: page, console", `${pageCpu.toFixed(0)} ms, ${consoleCpu.toFixed(0)} ms`, "");
report("data read for the first view", `${read.toFixed(0)} KiB`, "one page");

await page.bringToFront();
await show(page, prefixOf(FOLDER));
await row(page, LAST.replace(/\d/g, "0")).waitFor();
const cpu = await threadTime(page);
const start = await cpu();
const frames = (await page.evaluate(scroll, [LAST, PIXELS])).toSorted((a, b) => a - b);
const perFrame = ((await cpu()) - start) / frames.length;
const seconds = frames.reduce((sum, frame) => sum + frame, 0) / 1000;
const slowest = frames[Math.floor(frames.length * 0.99)];
report("frame rate while scrolling 100,000 rows", `${(frames.length / seconds).toFixed(0)} per second`, "smooth");
report("CPU time per frame", `${perFrame.toFixed(1)} ms`, "16 ms");
report("p99 frame time", `${slowest.toFixed(0)} ms`, "smooth");

report("one-minute load average", loadavg()[0].toFixed(1), "");
report("peak memory of the console", peakMemory(console.pid), "50 MB");

const began = Date.now();
await show(page, prefixOf("/registry/pods/"));
await row(page, "team-101/").waitFor();
report("first rows of a folder with 900 folders", `${Date.now() - began} ms`, "");

// Values close to the server's size limit, with the maximum number of items that the console decodes.
const items = (word) =>
  JSON.stringify(Array.from({ length: 100_000 }, (_, item) => `${item % 1000 ? "item" : word}-${item}`));
for (const word of ["a", "b"]) await store.put("/large", items(word));
await show(page, routeOf("/large", "?tab=history"));
await page.locator(".difference").waitFor();

report("peak memory after comparing two large values", peakMemory(console.pid), "50 MB");

await withBackup(async () => {});
const revision = await store.put("/compacted", "");
await store.call("/v3/kv/compaction", { revision });
const reader = await startConsole("--backup", backupDir);
const past = await newPage(reader.address);
await row(past, "/").waitFor();
const asked = Date.now();
await show(past, `${prefixOf("/registry/")}&revision=${revision - 1}`);
await row(past, "pods/").waitFor({ timeout: BACKUP_TIMEOUT_MILLIS });
report("first view of a revision in the backup", `${((Date.now() - asked) / 1000).toFixed(0)} s`, "");
report("peak memory while reading the backup", peakMemory(reader.pid), "50 MB");
process.exit(0);
