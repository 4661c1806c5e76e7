// Measures the load that an idle page puts on a cluster. See page.mjs for how to run this file by itself.

import assert from "node:assert/strict";
import { newPage, run, show, startConsole, urls } from "./page.mjs";

const WINDOW_SECONDS = 18;
const members = String(urls).split(",");

/** Counts the gRPC calls and metrics scrapes that all members have served. */
async function requests() {
  const pages = await Promise.all(members.map(async (url) => (await fetch(`${url}/metrics`)).text()));
  const counts = pages.join("").matchAll(/^(?:grpc_server_started|promhttp_metric_handler_requests)_total\S* (\S+)/gm);
  return [...counts].reduce((sum, [, count]) => sum + Number(count), 0);
}

const tests = {
  async "an idle page sends fewer than five requests per second"({ page }) {
    for (const route of ["#/keys", "#/load", "#/cluster"]) {
      await show(page, route);
      const before = await requests();
      await page.waitForTimeout(WINDOW_SECONDS * 1000);
      const rate = ((await requests()) - before - members.length) / WINDOW_SECONDS;
      process.stdout.write(`${route}: ${rate.toFixed(1)} requests per second\n`);
      assert.ok(rate > 0 && rate < 5);
    }
  },
};

await run(tests, { page: await newPage((await startConsole()).address) });
