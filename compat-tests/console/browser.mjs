// Tests of the console's page in Chromium. See page.mjs for how to run this file by itself.
//
// KINDS is an optional directory with Kubernetes's fixtures of serialised objects. LAST_PID is the process ID of the
// last member, if the cluster has several.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { tests as access } from "./access.mjs";
import { newPage, picture, prefixOf, routeOf, row, run, show, startConsole, store, value } from "./page.mjs";
import { base64, configMap } from "./store.mjs";

const FOLDER_KEYS = 20_000;
/** API types that are never stored in etcd. */
const NEVER_STORED = /Review|Options|Rollback|apidiscovery|core\.v1\.(API|Status|Watch|Serialized)/;
const SETTINGS = "/registry/configmaps/shop/settings";

async function fillStore() {
  const data = {
    "log.level": "info",
    workers: "8",
    "shop.yaml": "cache:\n  size: 256\n  ttl: 30s\nupstream: http://catalog\n",
  };
  const managers = [["kubectl-create", "2026-11-02T09:12:44Z"]];
  await store.put(SETTINGS, configMap("settings", data, managers));
  data.workers = "16";
  managers.push(["helm", "2026-12-01T14:03:10Z"]);
  const helm = await store.put(SETTINGS, configMap("settings", data, managers));
  await store.put("/app/empty", "");
  data["log.level"] = "debug";
  data["shop.yaml"] = data["shop.yaml"].replace("256", "16");
  managers.push(["kubectl-edit", "2026-12-23T22:47:31Z"]);
  await store.put(SETTINGS, configMap("settings", data, managers));
  const pods = Array.from({ length: 40 }, (_, pod) => `/registry/pods/shop/web-${String(pod).padStart(2, "0")}`);
  await store.fill(pods, configMap("web", data, managers));
  const many = Array.from({ length: FOLDER_KEYS }, (_, key) => `/registry/events/shop/${String(key).padStart(6, "0")}`);
  await store.fill(many, "{}");
  await store.put("/app/config.json", '{"name":"shop","big":12345678901234567890,"hosts":["a","b"]}');
  await store.put(
    "/app/<script>document.title='broken'</script>",
    "<script>document.title='broken'</script><img src=x onerror=alert(1)>",
  );
  await store.put("/app/ключ/キー/مفتاح", "значение 値 قيمة");
  await store.put(Buffer.from([0x2f, 0x61, 0x70, 0x70, 0x2f, 0, 0xff]), Buffer.from([0, 1, 255]));
  await store.put("/app/large", "x".repeat(1 << 20));
  await store.put("/app/\\x41", "a backslash");
  for (let count = 1; count <= 25; count += 1) await store.put("/app/counter", String(count));
  await store.put("/app/gone", "it was here");
  const gone = await store.delete("/app/gone");
  const { ID: lease } = await store.call("/v3/lease/grant", { TTL: 3600 });
  await store.call("/v3/lock/lock", { name: base64("/app/lock"), lease });
  return { settings: SETTINGS, helm, gone };
}

const tests = {
  async "the tree expands by mouse and keyboard, and shows key counts"({ page }) {
    await show(page, "#/keys");
    await page.reload();
    await row(page, "registry/").click();
    const events = row(page, "events/");
    await events.getByText("20,000").waitFor();
    await row(page, "configmaps/").click();
    // A folder without siblings is expanded together with its parent.
    await row(page, "settings").waitFor();
    await picture(page, "keys", () => row(page, "shop/").getByText("1").waitFor());
    await page.keyboard.press("ArrowDown");
    await page.keyboard.press("ArrowRight");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: SETTINGS }).waitFor();
  },

  async "a large folder is loaded page by page up to its last key"({ page }) {
    const before = await store.sentBytes();
    await show(page, prefixOf("/registry/events/shop/"));
    await row(page, "000000").waitFor();
    assert.ok((await store.sentBytes()) - before < 100_000, "the store sends only the first page");
    const tree = page.getByRole("tree");
    await tree.focus();
    const last = row(page, String(FOLDER_KEYS - 1).padStart(6, "0"));
    const began = Date.now();
    while (!(await last.isVisible())) {
      assert.ok(Date.now() - began < 30_000, "scrolling did not reach the end of the folder");
      await page.keyboard.press("End");
    }
    assert.ok((await page.getByRole("treeitem").count()) < 100, "only visible rows are in the page");
  },

  async "a value is shown as JSON, YAML, text and hexadecimal"({ page }) {
    await show(page, routeOf("/app/config.json"));
    await value(page).getByText('"big": 12345678901234567890').waitFor();
    await page.getByText("YAML", { exact: true }).click();
    await value(page).getByText("- a\n").waitFor();
    await page.getByText("Text", { exact: true }).click();
    await value(page).getByText('{"name":"shop"').waitFor();
    await page.getByText("Hex", { exact: true }).click();
    await value(page).getByText("00000000  7b 22").waitFor();
  },

  async "keys and values are displayed literally, whatever characters they contain"({ page }) {
    await show(page, prefixOf("/app/"));
    await row(page, "<script>document.title='broken'</").click();
    await row(page, "script>").click();
    await value(page).getByText("<img src=x onerror=alert(1)>").waitFor();
    assert.equal(await page.title(), "etched console");
    await row(page, "\\x00\\xff").click();
    await value(page).getByText("00 01 ff").waitFor();
    await row(page, "ключ/").click();
    await row(page, "مفتاح").click();
    await value(page).getByText("значение 値 قيمة").waitFor();
    assert.equal(await page.locator("h1 bdi").last().textContent(), "مفتاح", "each part has its own direction");
    await row(page, "\\x5cx41").click();
    await value(page).getByText("a backslash").waitFor();
    await row(page, "empty").click();
    await value(page).getByText("(empty)").waitFor();
    await row(page, "large").click();
    await page.getByRole("button", { name: "Show all" }).click();
    await page.waitForFunction(() => document.querySelector(".value")?.textContent?.length === 1 << 20);
  },

  async "the history of a ConfigMap shows who changed what, and an old version can be restored"({ page, facts }) {
    await show(page, routeOf(SETTINGS));
    await value(page).getByText("log.level: debug").waitFor();
    await page.locator(".selected").waitFor();
    await picture(page, "value");
    await page.getByText("History", { exact: true }).click();
    const newest = page.getByRole("listitem").filter({ hasText: "kubectl-edit" });
    await newest.getByText("+   log.level: debug").waitFor();
    await picture(page, "history");
    await page.getByRole("listitem").filter({ hasText: "helm" }).locator("summary").click();
    await page.getByRole("button", { name: "Restore this version…" }).click();
    const dialog = page.getByRole("dialog", { name: `Restore revision ${facts.helm}?` });
    await dialog.getByText("-   log.level: debug").waitFor();
    await picture(page, "restore");
    await dialog.getByRole("button", { name: "Write" }).click();
    await dialog.waitFor({ state: "detached" });
    const stored = (await store.get(SETTINGS)).toString();
    assert.ok(stored.includes("info") && stored.includes("helm") && !stored.includes("kubectl-edit"));
    await value(page).getByText("log.level: info").waitFor();
    await page.getByText("History", { exact: true }).click();
    // The restored object still lists helm as its manager, but helm did not write this revision.
    await page.getByRole("listitem").filter({ hasText: "version 4" }).getByText("writer not recorded").waitFor();
    await page.getByRole("listitem").filter({ hasText: "version 2" }).getByText("helm").waitFor();
  },

  async "a deleted key is found by name, and in the tree at an earlier revision"({ page, facts }) {
    await page.getByLabel("Prefix").fill("/app/gone");
    await page.getByRole("button", { name: "Show", exact: true }).click();
    await page.getByText("deleted", { exact: true }).waitFor();
    await page.getByText("- it was here").waitFor();
    await page.getByLabel("Prefix").fill("/app/");
    await page.getByLabel("Revision").fill(String(facts.gone - 1));
    await page.getByRole("button", { name: "Show", exact: true }).click();
    await row(page, "gone").click();
    await value(page).getByText("it was here").waitFor();
    await page.getByLabel("Revision").fill("10:42");
    await page.getByLabel("Revision").press("Enter");
    await page.getByRole("alert").getByText("To browse by time, start the console with --backup.").waitFor();
    await page.getByRole("button", { name: "Back to now" }).click();
    // The earlier revision's tree also has config.json, so first wait until that tree is replaced.
    await row(page, "gone").waitFor({ state: "detached" });
    await row(page, "config.json").waitFor();
    assert.equal(await row(page, "gone").count(), 0);
  },

  async "a key is created, edited and deleted after a preview"({ page }) {
    await show(page, "#/keys");
    await page.getByRole("button", { name: "New key…" }).click();
    await page.getByLabel("Key", { exact: true }).fill("/app/new");
    await page.getByRole("textbox", { name: "Value" }).fill("one\n");
    await page.getByRole("button", { name: "Review…" }).click();
    await page.getByRole("button", { name: "Write" }).click();
    await value(page).getByText("one").waitFor();
    await page.getByRole("button", { name: "Edit…" }).click();
    await page.getByRole("textbox", { name: "Value" }).fill("two\n");
    await page.getByRole("button", { name: "Review…" }).click();
    await page.getByText("+ two").waitFor();
    await page.getByRole("button", { name: "Write" }).click();
    await value(page).getByText("two").waitFor();
    assert.equal((await store.get("/app/new")).toString(), "two\n");
    await page.getByRole("button", { name: "Delete…" }).click();
    await page.getByRole("dialog").getByText("- two").waitFor();
    await store.put("/app/new", "somebody was faster");
    await page.getByRole("button", { name: "Delete", exact: true }).click();
    await page.getByText("the key has changed since it was loaded").waitFor();
    assert.equal((await store.get("/app/new")).toString(), "somebody was faster");
    await page.getByRole("button", { name: "Cancel" }).click();
  },

  async "a new key and an edit do not replace a value that the user has not seen"({ page }) {
    const review = async (text) => {
      await page.getByRole("textbox", { name: "Value" }).fill("mine");
      await page.getByRole("button", { name: "Review…" }).click();
      await page.getByRole("alert").getByText(text).waitFor();
      assert.ok(await page.getByRole("button", { name: "Write" }).isDisabled());
      for (const _ of ["review", "editor"]) await page.getByRole("button", { name: "Cancel" }).click();
      await page.getByRole("button", { name: "Discard" }).click();
    };
    await store.put("/app/theirs", "old");
    await show(page, routeOf("/app/theirs"));
    await page.getByRole("button", { name: "New key…" }).click();
    await page.getByLabel("Key", { exact: true }).fill("/app/theirs");
    await review("a key with this name already exists");
    await page.getByRole("button", { name: "Edit…" }).click();
    await page.getByRole("textbox", { name: "Value" }).waitFor();
    await store.put("/app/theirs", "new");
    await review("the key has changed since it was loaded");
  },

  async "a value of 1 MiB is copied whole, and a change at its end is shown before it is written"({ page }) {
    const lines = `${"x".repeat(1023)}\n`.repeat(1024);
    await store.put("/app/large-lines", lines);
    await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
    await show(page, routeOf("/app/large-lines"));
    await page.getByText("The value is truncated.").waitFor();
    await page.getByRole("button", { name: "Copy value" }).click();
    await page.getByRole("status").getByText("Copied").waitFor();
    assert.equal(await page.evaluate(async () => (await navigator.clipboard.readText()).length), 1 << 20);
    await page.getByRole("button", { name: "Edit…" }).click();
    await page.getByRole("textbox", { name: "Value" }).evaluate((field) => {
      field.value += "end\u202e\n";
    });
    await page.getByRole("button", { name: "Review…" }).click();
    await page.getByText("+ end<U+202E>").waitFor();
    await page.getByRole("button", { name: "Write" }).click();
    await page.getByText("changed once").waitFor();
    assert.ok((await store.get("/app/large-lines")).toString() === `${lines}end\u202e\n`);
  },

  async "a key shows its lease, and keeps it when it is edited"({ page }) {
    const { ID } = await store.call("/v3/lease/grant", { TTL: 3000 });
    await store.call("/v3/kv/put", { key: base64("/app/leased"), value: base64("a"), lease: ID });
    await show(page, routeOf("/app/leased"));
    await page.getByRole("heading", { name: "/app/leased" }).waitFor();
    await page.getByRole("button", { name: "Edit…" }).click();
    await page.getByRole("textbox", { name: "Value" }).fill("b");
    await page.getByRole("button", { name: "Review…" }).click();
    await page.getByRole("button", { name: "Write" }).click();
    await page.getByText("changed once").waitFor();
    await page.getByText(`lease ${BigInt(ID).toString(16).padStart(16, "0")}`).waitFor();
    await page.getByRole("button", { name: "Delete…" }).click();
    await page.getByRole("button", { name: "Delete", exact: true }).click();
    await page.getByText("This key does not exist now.").waitFor();
    assert.equal(await store.get("/app/leased"), undefined);
  },

  async "submitting a prefix reloads the tree, and finds a deleted key that is a prefix of another"({ page }) {
    await store.put("/app/gone-not", "x");
    await page.getByLabel("Prefix").fill("/app/gone");
    await page.getByLabel("Prefix").press("Enter");
    await row(page, "gone-not").waitFor();
    await store.put("/app/gone-soon", "x");
    await page.getByLabel("Prefix").press("Enter");
    await row(page, "gone-soon").waitFor();
    await page.getByRole("link", { name: "History of the key /app/gone" }).click();
    await page.getByText("- it was here").waitFor();
  },

  async "a custom separator applies to the tree, the rates and the prefix sizes"({ page }) {
    await store.fill(["shop::cart::1", "shop::cart::2", "shop::user/a"], "x");
    await page.getByLabel("Prefix").fill("shop");
    await page.getByLabel("Separator").fill("::");
    await page.getByLabel("Separator").press("Enter");
    await row(page, "user/a").waitFor();
    await row(page, "cart::").getByText("2").click();
    await row(page, "1").click();
    await page.getByRole("heading", { name: "shop::cart::1" }).waitFor();
    await page.getByRole("link", { name: "Live" }).click();
    await page.getByText("Waiting for changes").waitFor();
    await store.put("shop::cart::3", "x");
    await page.getByRole("cell", { name: "shop::cart::", exact: true }).waitFor();
    await show(page, "#/cluster?separator=.");
    await page.getByRole("table", { name: "Usage" }).getByText("/app/config.", { exact: true }).waitFor();
    await show(page, `${prefixOf("/app/")}&separator=`);
    await row(page, "/app/ключ/キー/مفتاح").waitFor();
    await store.call("/v3/kv/deleterange", { key: base64("shop:"), range_end: base64("shop;") });
  },

  async "entering a key's full name opens it"({ page }) {
    await show(page, "#/keys");
    await row(page, "registry/").waitFor();
    for (const [name, text] of Object.entries({ "/app/\\x5cx41": "a backslash", "/app/ключ/キー/مفتاح": "значение" })) {
      await page.getByLabel("Prefix").fill(name);
      await page.getByLabel("Prefix").press("Enter");
      await page.getByRole("heading", { name }).waitFor();
      await value(page).getByText(text).waitFor();
    }
  },

  async "a failed request shows its error, and can be retried"({ page }) {
    const fail = (route) => route.fulfill({ status: 422, json: { error: "The request was rejected." } });
    await show(page, routeOf("/app/counter", "?tab=history"));
    const older = page.getByRole("button", { name: "Older revisions" });
    await older.waitFor();
    await page.route("**/api/history", fail);
    await older.click();
    await page.getByRole("alert").getByText("The request was rejected.").waitFor();
    await page.unroute("**/api/history");
    await page.getByRole("button", { name: "Try again" }).click();
    await page.getByRole("listitem").filter({ hasText: "created" }).waitFor();
    await page.route("**/api/keys", fail);
    await show(page, prefixOf("/registry"));
    await page.getByRole("alert").getByText("The request was rejected.").waitFor();
    await page.unroute("**/api/keys");
    await show(page, prefixOf("/"));
    await row(page, "registry/").waitFor();
    await page.route("**/api/keys", fail);
    await row(page, "registry/").click();
    const failed = page.getByRole("treeitem").filter({ hasText: "click to try again" });
    await failed.waitFor();
    await page.unroute("**/api/keys");
    await failed.click();
    await row(page, "pods/").waitFor();
  },

  async "a history continues by itself after the connection to the console was lost"({ page }) {
    await show(page, routeOf("/app/counter", "?tab=history"));
    await page.getByText("+ 25").waitFor();
    await page.route("**/api/{history,difference}", (route) => route.abort());
    await page.getByText("version 24").click();
    await page.getByRole("button", { name: "Older revisions" }).click();
    await page.getByRole("alert").getByText("The console is not responding").nth(1).waitFor();
    await page.unroute("**/api/{history,difference}");
    await page.getByText("+ 24").waitFor();
    await page.getByRole("listitem").filter({ hasText: "created" }).waitFor();
    assert.equal(await page.getByRole("alert").count(), 0);
  },

  async "the Live tab shows events as they happen"({ page }) {
    await show(page, `#/live?prefix=${encodeURIComponent(base64("/app/"))}`);
    await page.getByText("Waiting for changes").waitFor();
    const events = page.getByRole("list", { name: "Events" });
    await store.put("/app/live/1", "x");
    await store.put("/other", "x");
    await store.delete("/app/live/1");
    await events.getByRole("link", { name: "/app/live/1" }).nth(1).waitFor();
    await page.getByRole("table", { name: "Changes per second" }).getByRole("link", { name: "/app/live/" }).waitFor();
    assert.equal(await page.getByRole("link", { name: "/other" }).count(), 0);
    await page.getByRole("button", { name: "Pause" }).click();
    await store.put("/app/live/<b>2</b>", "x");
    await page.getByRole("button", { name: "Continue" }).click();
    await events.getByRole("link", { name: "/app/live/<b>2</b>" }).waitFor();
    assert.equal(await events.getByRole("listitem").count(), 3);
  },

  async "the Cluster tab shows members, prefixes, leases and permissions"({ page }) {
    await store.call("/v3/lease/grant", { TTL: 300 });
    await store.put("compact_rev_key", "1");
    await show(page, "#/keys");
    await row(page, "registry/").waitFor();
    await show(page, "#/cluster");
    await page.getByRole("table", { name: "Members" }).getByText("leader").waitFor();
    // As in Kubernetes, some keys are outside "/". The table must still break "/" down further to be useful.
    await page.getByRole("table", { name: "Usage" }).getByText("/registry/").first().waitFor();
    await page.getByRole("table", { name: "Leases" }).getByText("5 min").first().waitFor();
    await page.getByText("Authentication is disabled").waitFor();
    await page.getByRole("list", { name: "Latest values" }).waitFor();
    // Generate writes, so that the chart has data.
    await picture(page, "cluster", async () => {
      await page.reload();
      const end = Date.now() + 60_000;
      while (Date.now() < end)
        await Promise.all([store.put("/app/counter", String(Date.now())), page.waitForTimeout(50)]);
    });
  },

  async "an alarm and an unresponsive member are reported"({ page }) {
    const { header } = await store.call("/v3/kv/range", { key: base64("none") });
    const alarm = (action) =>
      store.call("/v3/maintenance/alarm", { action, memberID: header.member_id, alarm: "NOSPACE" });
    await alarm("ACTIVATE");
    try {
      await show(page, "#/keys");
      await page.getByText(`Alarm NOSPACE of member ${BigInt(header.member_id).toString(16)}`).waitFor();
      await page.getByText(process.env.SERVER === "etched" ? "If the alarm remains" : "etcdctl alarm disarm").waitFor();
    } finally {
      await alarm("DEACTIVATE");
    }
    const pid = Number(process.env.LAST_PID);
    if (!pid) return;
    process.kill(pid, "SIGSTOP");
    try {
      await show(page, "#/cluster");
      await page.getByRole("table", { name: "Members" }).getByText("this member does not answer").waitFor();
    } finally {
      process.kill(pid, "SIGCONT");
    }
    // This read waits for a leader.
    await store.get("none");
  },

  async "the console is read-only without --write"() {
    const console = await startConsole();
    const page = await newPage(console.address);
    await page.getByText("read only").waitFor();
    await show(page, routeOf("/app/config.json"));
    await value(page).waitFor();
    assert.equal(await page.getByRole("button", { name: /…/ }).count(), 0);
    const post = async ([path, key]) => {
      const headers = { "content-type": "application/json", authorization: `Bearer ${localStorage.getItem("token")}` };
      const body = JSON.stringify({ key, seen: 0, to: "deleted", id: "1", prefix: key, revision: 1, shown: 1 });
      return (await fetch(path, { method: "POST", headers, body })).status;
    };
    for (const path of ["/api/change", "/api/revoke", "/api/undelete"])
      assert.equal(await page.evaluate(post, [path, base64("/app/config.json")]), 400, path);
    await page.close();
    console.close();
  },

  async "every kind of Kubernetes object is rendered as in kubectl"({ page }) {
    const folder = process.env.KINDS;
    if (!folder) return "skipped: KINDS is not set";
    const names = readdirSync(folder).filter((name) => name.endsWith(".pb") && !NEVER_STORED.test(name));
    await Promise.all(names.map((name) => store.put(`/kinds/${name}`, readFileSync(`${folder}/${name}`))));
    const shown = await page.evaluate(
      (keys) => {
        const headers = {
          "content-type": "application/json",
          authorization: `Bearer ${localStorage.getItem("token")}`,
        };
        const extent = { whole: true, managed: true };
        const ask = async (key) => {
          const body = JSON.stringify({ key, format: "json", extent });
          return (await (await fetch("/api/value", { method: "POST", headers, body })).json()).view.text;
        };
        return Promise.all(keys.map(ask));
      },
      names.map((name) => base64(`/kinds/${name}`)),
    );
    names.forEach((name, index) => {
      const expected = JSON.parse(readFileSync(`${folder}/${name.replace(/pb$/, "json")}`, "utf8"));
      assert.deepEqual(JSON.parse(shown[index]), expected, name);
    });
  },

  async "searching every revision finds an old, short-lived key"({ page }) {
    await store.put("/app/short", "it lived");
    await store.delete("/app/short");
    for (let round = 0; round < 25; round += 1)
      await Promise.all(Array.from({ length: 50 }, () => store.put("/app/busy", "")));
    await store.put("/app/short", "again");
    await show(page, routeOf("/app/short", "?tab=history"));
    await page.getByRole("button", { name: "Search every revision" }).click();
    const history = page.getByRole("region", { name: "History" });
    await history.getByText("created", { exact: true }).nth(1).waitFor();
    await history.getByText("Searching").waitFor({ state: "detached" });
    assert.deepEqual(await history.locator("summary > :nth-child(2)").allTextContents(), [
      "created",
      "deleted",
      "created",
    ]);
    assert.equal(await page.getByRole("button", { name: "Search every revision" }).count(), 0);
  },

  // This test must run last, because it compacts the history that the others need.
  async "a value written before the last compaction can be edited and restored"({ page }) {
    await store.put("/app/old", "first");
    const revision = await store.put("/app/other", "x");
    await store.put("/app/old", "second");
    await store.call("/v3/kv/compaction", { revision });
    await show(page, routeOf("/app/old"));
    await page.getByText("History", { exact: true }).click();
    await page.getByRole("listitem").filter({ hasText: "created" }).locator("summary").click();
    await page.getByRole("button", { name: "Restore this version…" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByText("+ first").waitFor();
    await dialog.getByRole("button", { name: "Write" }).click();
    await dialog.waitFor({ state: "detached" });
    assert.equal((await store.get("/app/old")).toString(), "first");
    await show(page, routeOf("/app/config.json"));
    await page.getByRole("button", { name: "Edit…" }).click();
    await page.getByRole("textbox", { name: "Value" }).fill("no longer");
    await page.getByRole("button", { name: "Review…" }).click();
    await page.getByText("+ no longer").waitFor();
    await page.getByRole("button", { name: "Write" }).click();
    await value(page).getByText("no longer").waitFor();
    await show(page, routeOf("/app/gone"));
    await page.getByText("Older revisions were removed by a compaction. If you have a backup").waitFor();
  },
};

const facts = await fillStore();
const console = await startConsole("--write");
const page = await newPage(console.address);
await page.getByRole("treeitem").first().waitFor();
await run({ ...access, ...tests }, { page, console, facts });
