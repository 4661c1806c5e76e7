// Tests the Cluster, Leases and Load tabs on a cluster that two teams share, each with its own user. On etcd, the tabs
// must show estimates and say what is missing. See page.mjs for how to run this file by itself.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { etchedutl, newPage, picture, run, SCREEN, show, startConsole, store, urls } from "./page.mjs";
import { base64, Store } from "./store.mjs";

const IS_ETCHED = process.env.SERVER === "etched";
const STATE = "/billing/jobs/state";
const LOCK = "/shop/locks/checkout";
/** The name of a user, which must stay text. */
const MARKUP = "<b>ops</b>";

const rows = (page, name) => page.getByRole("table", { name, exact: true }).locator("tbody tr");
const cells = (row) => row.getByRole("cell").allTextContents();

/** Creates users with the password "secret", and returns a client for each except root. */
async function createUsers() {
  const auth = (method, body) => store.call(`/v3/auth/${method}`, body);
  const teams = { billing: "/billing", shop: "/shop", [MARKUP]: "/shop" };
  for (const name of ["root", ...Object.keys(teams)]) {
    await auth("role/add", { name });
    await auth("user/add", { name, password: "secret" });
    await auth("user/grant", { user: name, role: name });
  }
  for (const [name, team] of Object.entries(teams)) {
    const perm = { permType: "READWRITE", key: base64(`${team}/`), range_end: base64(`${team}0`) };
    await auth("role/grant", { name, perm });
  }
  await auth("enable", {});
  const logIn = async (name) => new Store(store.url, (await auth("authenticate", { name, password: "secret" })).token);
  return Promise.all(Object.keys(teams).map(logIn));
}

/** Joins the queue of the lock with a lease that was renewed once. */
async function contend(client) {
  const { ID: lease } = await client.call("/v3/lease/grant", { TTL: 600 });
  await client.call("/v3/kv/put", { key: base64(`${LOCK}/${BigInt(lease).toString(16)}`), lease });
  await client.call("/v3/lease/keepalive", { ID: lease });
}

/** Runs `check` while billing writes and shop reads. */
async function underLoad(check) {
  let isRunning = true;
  const repeat = async (call) => {
    while (isRunning) await call();
  };
  const loops = [repeat(() => billing.put("/billing/queue/next", "1")), repeat(() => shop.get("/shop/items/1"))];
  try {
    await check();
  } finally {
    isRunning = false;
    await Promise.all(loops);
  }
}

const onEtched = {
  async "Cluster shows the release, the exact sizes with history, and the quotas"({ page }) {
    await show(page, "#/cluster");
    const largest = rows(page, "Usage").first();
    await largest.waitFor();
    assert.deepEqual(await cells(largest), ["/billing/", "1.9 MiB", "48.8 KiB", "1.9 MiB", "1"]);
    await page.getByText(`Most of /billing/ is ${STATE} with 1.9 MiB, mostly history.`).waitFor();
    const quota = rows(page, "Quotas").first();
    await quota.waitFor();
    assert.deepEqual(await cells(quota), ["/billing/", "1.9 MiB (47 %)", "48.8 KiB", "1.9 MiB", "4.0 MiB"]);
    await rows(page, "Members")
      .first()
      .getByText(/^\d+\.\d+\.\d+\S* as etcd 3/)
      .waitFor();
    await picture(page, "space", () => page.setViewportSize({ ...SCREEN, height: 720 }));
  },

  async "Leases names who holds a lock, who waits for it, and who renews each lease"({ page }) {
    await show(page, "#/leases");
    const queue = rows(page, `Queue of ${LOCK}`);
    await queue.filter({ hasText: "holder" }).getByText("user shop").waitFor();
    await queue.filter({ hasText: "waiting (#1)" }).getByText(`user ${MARKUP}`).waitFor();
    await rows(page, "Leases").filter({ hasText: "user shop" }).getByRole("link").click();
    await page.getByText(/^Renewed by: user shop \(127\.0\.0\.1:\d+\)$/).waitFor();
  },

  async "Load names users and prefixes, and takes no samples while it is hidden"({ page }) {
    await page.evaluate(() => {
      const send = fetch;
      window.paths = [];
      window.fetch = (path, request) => window.paths.push(path) && send(path, request);
      Object.defineProperty(document, "hidden", { value: true, configurable: true });
    });
    const sent = (path) => page.evaluate((wanted) => window.paths.filter((it) => it === wanted).length, path);
    await underLoad(async () => {
      await show(page, "#/load");
      for (const user of ["billing", "shop"]) await rows(page, "Callers").getByText(`user ${user}`).waitFor();
    });
    for (const prefix of ["/billing/queue/", "/shop/items/"])
      await rows(page, "Busiest prefixes").getByText(prefix).waitFor();
    const before = await sent("/api/activity");
    await page.clock.fastForward(60_000);
    assert.deepEqual([await sent("/api/activity"), await sent("/api/events")], [before, 0]);
    const resumed = page.waitForRequest("**/api/activity");
    await page.evaluate(() => {
      delete document.hidden;
      document.dispatchEvent(new Event("visibilitychange"));
    });
    await resumed;
  },

  async "a team sees its own sizes and clients, and is told what is left out"() {
    const page = await newPage((await startConsole("--user", "shop:secret")).address);
    await page.getByText("You do not have permission to list these keys.").waitFor();
    await show(page, "#/cluster");
    await rows(page, "Usage of /shop/").getByText("/shop/items/").waitFor();
    await page.getByText("You may not read all keys").waitFor();
    await page.getByText("No prefix that you may read has a quota.").waitFor();
    await show(page, "#/leases");
    await page.getByRole("heading", { name: "Locks and elections" }).locator("..").getByText("user shop").waitFor();
    await page.getByText("You lack the root role").waitFor();
    await rows(page, "Leases").getByText("user shop").waitFor();
    assert.equal(await page.getByText(`user ${MARKUP}`).count(), 0);
  },
};

const onEtcd = {
  async "the tabs show estimates, and say what is missing"({ page }) {
    await show(page, "#/cluster");
    await rows(page, "Usage")
      .getByText(/^about /)
      .waitFor();
    await page.getByText("estimated from a few values, and the history is missing.").waitFor();
    await page.getByText("No reachable member enforces quotas").waitFor();
    await show(page, "#/leases");
    await rows(page, `Queue of ${LOCK}`).filter({ hasText: "holder" }).getByText("unknown").waitFor();
    await show(page, "#/load");
    await page.getByText("does not report whose watchers lag").waitFor();
    await page.getByText(/Not seen: \S+ runs etcd/).waitFor();
    await page.locator(".rates").waitFor();
  },
};

const [billing, shop, operator] = await createUsers();
for (let version = 0; version < 40; version += 1) await billing.put(STATE, "x".repeat(50_000));
const items = Array.from({ length: 100 }, (_, item) => `/shop/items/${item}`);
await shop.fill(items, "x".repeat(1000));
for (const client of [shop, operator]) await contend(client);
const root = ["--user", "root:secret"];
if (IS_ETCHED) execFileSync(etchedutl, ["quota", "set", "/billing/", "4MiB", "--endpoints", urls, ...root]);
const page = await newPage();
await page.clock.install();
await page.goto((await startConsole(...root)).address);
await page.getByRole("treeitem").first().waitFor();
await run(IS_ETCHED ? onEtched : onEtcd, { page });
