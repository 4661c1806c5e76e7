// Tests of incident diagnosis on a three-member cluster. See page.mjs for how to run this file by itself.
//
// PIDS is a comma-separated list of the members' process IDs.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { Agent, request } from "node:http";
import { gzipSync } from "node:zlib";
import {
  etchedutl,
  newPage,
  picture,
  prefixOf,
  routeOf,
  row,
  run,
  show,
  startConsole,
  store,
  urls,
  value,
} from "./page.mjs";
import { base64, configMap, secret } from "./store.mjs";

const IS_ETCHED = process.env.SERVER === "etched";
const PIDS = process.env.PIDS.split(",").map(Number);
const GONE = { state: "detached" };

const hex = (id) => BigInt(id).toString(16);
const grant = async (TTL) => (await store.call("/v3/lease/grant", { TTL })).ID;
const health = (page) => page.getByRole("region", { name: "Health" });
const rows = (page, name) => page.getByRole("table", { name }).locator("tbody tr");
const click = (page, name) => page.getByRole("button", { name, exact: true }).click();
const tab = (page, name) => page.getByRole("navigation").getByRole("link", { name }).click();

/** Sends a request from a different loopback address. */
async function sendFrom(agent, path, body) {
  const [answer] = await once(
    request(store.url + path, { method: "POST", agent }).end(JSON.stringify(body)),
    "response",
  );
  return answer;
}

const tests = {
  async "the tree and the value refresh automatically, and show their age if that fails"({ page }) {
    await store.fill(["/live/a", "/live/b/1", "/live/c"], "old");
    await show(page, routeOf("/live/a", `?prefix=${encodeURIComponent(base64("/live/"))}`));
    await value(page).getByText("old").waitFor();
    await row(page, "b/").click();
    await page.getByRole("treeitem", { name: "1", exact: true }).waitFor();
    await store.fill(["/live/0", "/live/a", "/live/b/2", "/live/d "], "new");
    await store.delete("/live/c");
    await value(page).getByText("new").waitFor();
    await row(page, "c").waitFor(GONE);
    await row(page, "b/").getByText("2").waitFor();
    assert.deepEqual(await page.locator(".rows .label").allTextContents(), ["0", "a", "b/", "1", "2", "d\\x20"]);
    await page.route("**/api/revisions", (route) => route.abort());
    for (const part of [".side", ".detail"])
      await page
        .locator(part)
        .getByText(/As of .* UTC, \d+ s ago/)
        .waitFor();
    await page.unroute("**/api/revisions");
    await store.delete("/live/a");
    await page.getByText("This key does not exist now.").waitFor();
    await click(page, "Restore the deleted value…");
    await click(page, "Write");
    await value(page).getByText("new").waitFor();
  },

  async "a search matches names and values page by page, and can be stopped"({ page }) {
    const pods = Array.from({ length: 110 }, (_, pod) => `/registry/pods/shop/Checkout-${pod}`);
    await store.fill([...pods, "/registry/pods/shop/web"], "{}");
    await store.put(
      "/registry/configmaps/shop/web",
      configMap("web", { next: "http://checkout" }, [["helm", "2026-12-01T14:03:10Z"]]),
    );
    await show(page, "#/keys");
    await page.getByLabel("Prefix").fill("checkout");
    await page.getByLabel("Prefix").press("Enter");
    await page.getByRole("link", { name: pods[0], exact: true }).waitFor();
    await page.getByText("110 matches.").waitFor();
    // Block the request for the second page.
    await page.route("**/api/search", (route) => route.request().postDataJSON().from || route.continue());
    await click(page, "Find anywhere");
    await page.getByText(/^32 of 1\d\d keys searched/).waitFor();
    await click(page, "Stop");
    await page.getByText("matches so far").waitFor();
    await page.unroute("**/api/search");
    await click(page, "Continue");
    await page.getByText("111 matches.").waitFor();
    await page.getByRole("listitem").filter({ hasText: "http://checkout" }).getByRole("link").click();
    await value(page).getByText("kind: ConfigMap").waitFor();
  },

  async "a Secret is masked in its value, its history and search results until it is revealed"({ page }) {
    const key = "/registry/secrets/shop/database";
    for (const password of ["hunter-old", "hunter-new"]) await store.put(key, secret("database", { password }));
    const isHidden = async () => assert.doesNotMatch(await page.locator("main").textContent(), /hunter-|aHVudGVy/);
    await show(page, `#/search?text=${encodeURIComponent(base64("hunter"))}`);
    await page.getByText("1 match.").waitFor();
    await isHidden();
    await page.getByRole("link", { name: key }).click();
    await value(page)
      .getByText(/password: "?••••••/)
      .waitFor();
    await isHidden();
    await page.getByText("History", { exact: true }).click();
    await page.getByText("The data of this Secret is hidden").waitFor();
    await isHidden();
    await click(page, "Show the secret");
    await page.getByText(`-   password: ${base64("hunter-old")}`).waitFor();
    await page.getByText("Value", { exact: true }).click();
    await click(page, "Show the secret");
    await value(page).getByText(base64("hunter-new")).waitFor();
  },

  async "values are highlighted, and an edit that breaks their syntax shows a warning"({ page }) {
    await store.put("/edit/zipped", gzipSync("a: 1\n"));
    await show(page, routeOf("/edit/zipped"));
    await value(page).locator(".syntax-literal").getByText("1").waitFor();
    const field = page.getByRole("textbox", { name: "Value" });
    for (const [syntax, text, broken] of [
      ["YAML", "size: 1\n", "size: [1\n"],
      ["JSON", '{"size":12345678901234567890,"a b":[]}', '{"size":1,}'],
    ]) {
      await store.put(`/edit/${syntax}`, text);
      await show(page, routeOf(`/edit/${syntax}`));
      await page.getByRole("heading", { name: syntax }).waitFor();
      await value(page).locator(".syntax-name").getByText("size").waitFor();
      await click(page, "Edit…");
      const good = (await field.inputValue()).replace(": 1", ": 2");
      await field.fill(broken);
      await click(page, "Review…");
      await page.getByRole("alert").getByText(`This is not valid ${syntax}`).waitFor();
      await click(page, "Cancel");
      await field.fill(good);
      await click(page, "Review…");
      await click(page, "Write");
      await page.getByText("changed once").waitFor();
      assert.equal(String(await store.get(`/edit/${syntax}`)), text.replace("1", "2"));
    }
  },

  async "a lease and its keys link to each other, and the page shows when it ends"({ page }) {
    const lease = await grant(600);
    await store.call("/v3/kv/put", { key: base64("/service/web"), lease });
    await show(page, routeOf("/service/web"));
    await page.getByRole("link", { name: hex(lease) }).click();
    await page.getByRole("link", { name: "/service/web" }).waitFor();
    await store.call("/v3/lease/revoke", { ID: lease });
    await page.getByText("This lease has expired").waitFor();
  },

  async "incident: a lock that nobody releases"({ page }) {
    // Reverse the leases, so that the queue's order differs from the keys' order.
    const leases = [await grant(600), await grant(600), await grant(600)].reverse();
    const locked = [];
    const end = Date.now() + 30_000;
    for (const lease of leases) {
      locked.push(store.call("/v3/lock/lock", { name: base64("/locks/billing"), lease }));
      while (!(await store.get(`/locks/billing/${hex(lease)}`)))
        assert.ok(Date.now() < end, "the key did not appear in the queue");
    }
    locked[2].catch(() => {});
    await store.call("/v3/election/campaign", { name: base64("/leader"), lease: leases[2], value: base64("node-7") });
    await tab(page, "Leases");
    const queue = rows(page, "Queue of /locks/billing");
    for (const [index, text] of ["holder", "waiting (#1)", "waiting (#2)"].entries())
      await queue
        .nth(index)
        .filter({ hasText: text })
        .filter({ hasText: hex(leases[index]) })
        .waitFor();
    await rows(page, "Queue of /leader").filter({ hasText: "node-7" }).waitFor();
    await picture(page, "locks");
    await page.locator(".lock").filter({ hasText: "/locks/billing" }).getByText("Revoke the lease…").click();
    await page
      .getByRole("dialog")
      .getByText(`/locks/billing/${hex(leases[0])}`)
      .waitFor();
    await click(page, "Revoke");
    await locked[1];
    await queue
      .filter({ hasText: "holder" })
      .filter({ hasText: hex(leases[1]) })
      .waitFor();
    await store.call("/v3/lease/revoke", { ID: leases[1] });
    await locked[2];
  },

  async "incident: a client in a loop, and a watcher that does not read"({ page }) {
    const [looping, sleeping] = ["127.0.0.9", "127.0.0.8"].map(
      (localAddress) => new Agent({ localAddress, keepAlive: true }),
    );
    await tab(page, "Load");
    if (IS_ETCHED) await click(page, "Watch all keys");
    let isLooping = true;
    const loop = async () => {
      while (isLooping)
        await (await sendFrom(looping, "/v3/kv/put", { key: base64("/jobs/retry"), value: base64("again") })).toArray();
    };
    const ended = Promise.all(Array.from({ length: 8 }, loop));
    try {
      await rows(page, "Most written keys").first().getByRole("link", { name: "/jobs/retry" }).waitFor();
      await rows(page, "Calls").getByText("Put").waitFor();
      if (!IS_ETCHED) return await page.getByText("runs etcd or an older etched, so the requests").first().waitFor();
      await rows(page, "Callers").first().getByText("127.0.0.9").waitFor();
      await rows(page, "Busiest prefixes").first().getByText("/jobs/", { exact: true }).waitFor();
    } finally {
      isLooping = false;
      await ended;
    }
    await sendFrom(sleeping, "/v3/watch", { create_request: { key: base64("/jobs/large") } });
    const behind = rows(page, "Lagging watchers").filter({ hasText: "127.0.0.8" });
    const isBehind = async () =>
      /client_slow_watchers\S*127.0.0.8\S* 1/.test(await (await fetch(`${store.url}/metrics`)).text());
    for (let puts = 0; puts < 100 && !(await isBehind()); puts += 1)
      await store.put("/jobs/large", "x".repeat(500_000));
    await behind.getByText("/jobs/large").waitFor();
    sleeping.destroy();
  },

  async "members are listed with their ID and server type"({ page }) {
    await tab(page, "Cluster");
    for (const { ID } of (await store.call("/v3/cluster/member/list", {})).members)
      await rows(page, "Members")
        .filter({ hasText: hex(ID) })
        .getByText(process.env.SERVER, { exact: true })
        .waitFor();
  },

  async "incident: a lost quorum"({ page }) {
    const signal = (name, ...members) => members.map((member) => process.kill(PIDS[member], name));
    signal("SIGKILL", 2);
    await health(page)
      .getByText(/Member m2 .* is down/)
      .waitFor();
    const printed = spawnSync(etchedutl, ["status", "--endpoints", urls, "-w", "json"]).stdout;
    const { summary, command } = JSON.parse(printed).findings.find(({ id }) => id === "member-down");
    await health(page).locator(".finding").filter({ hasText: summary }).getByText(command, { exact: true }).waitFor();
    await health(page).locator("> :first-child").getByText("The cluster takes writes").waitFor();
    await page.getByRole("list", { name: "Latest values" }).getByText("m2: no response").waitFor();
    // The console is connected to this member.
    signal("SIGSTOP", 0);
    try {
      await health(page).getByText("The quorum is lost: 1 of 3").waitFor();
      for (const name of ["Keys", "Search", "Load", "Live", "Leases"]) {
        await tab(page, name);
        await health(page).getByText("Bring back 1 of m0, m2").waitFor();
      }
      await page
        .getByRole("alert")
        .getByText("The request needs a leader, but the cluster has none.")
        .first()
        .waitFor();
      await show(page, prefixOf("/jobs/"));
      await row(page, "retry").waitFor();
      await picture(page, "quorum");
    } finally {
      signal("SIGCONT", 0);
    }
    await health(page).getByText("The quorum is lost").waitFor(GONE);
    await health(page)
      .getByText(/Member m2 .* is down/)
      .waitFor();
  },
};

const console = await startConsole("--write");
const page = await newPage(console.address);
await page.getByText("healthy", { exact: true }).waitFor();
await run(tests, { page });
