// Tests of the console with a backup. See page.mjs for how to run this file by itself.
//
// The store's history has five periods: compacted before the backup started; backed up; compacted while no backup was
// running; backed up and compacted; and still in the cluster.

import assert from "node:assert/strict";
import { mkdirSync } from "node:fs";
import { join } from "node:path";
import { newPage, picture, prefixOf, routeOf, row, run, show, startConsole, store, value } from "./page.mjs";
import { backupDir, command, folder, waitForBackup, withBackup } from "./place.mjs";
import { configMap } from "./store.mjs";

const SETTINGS = "/registry/configmaps/shop/settings";
const BINARY = Buffer.from([0, 255, 13, 10]);

async function fillStore() {
  const facts = {};
  const compact = async () => {
    const revision = await store.put("/other", "");
    await store.call("/v3/kv/compaction", { revision, physical: true });
  };
  await store.put("/app/count", "lost");
  await store.put("/app/count", "before the backup");
  await compact();
  await withBackup(async () => {
    await store.put("/app/count", "first");
  });
  facts.gap = await store.put("/app/count", "lost too");
  await store.put("/app/count", "after the gap");
  await compact();
  await withBackup(async () => {
    const managers = [["helm", "2026-12-01T14:03:10Z"]];
    facts.good = configMap("settings", { workers: "16" }, managers);
    facts.created = await store.put(SETTINGS, facts.good);
    await store.put("/app/gone", BINARY);
    const names = Array.from({ length: 1500 }, (_, key) => `/app/many/${String(key).padStart(4, "0")}`);
    await store.fill(names, "x");
    facts.full = await store.put("/app/many/1499", "the last one");
    await store.call("/v3/kv/put", {
      key: btoa("/app/many/locked"),
      lease: (await store.call("/v3/lease/grant", { TTL: 600, ID: 7 })).ID,
    });
    await waitForBackup();
    facts.beforeDeletion = new Date().toISOString();
    await waitForBackup();
    await store.call("/v3/lease/revoke", { ID: 7 });
    await store.call("/v3/kv/deleterange", { key: btoa("/app/many/"), range_end: btoa("/app/many0") });
    await store.delete("/app/gone");
    await store.put(
      SETTINGS,
      configMap("settings", { workers: "1" }, [...managers, ["kubectl-edit", "2026-12-23T22:47:31Z"]]),
    );
    for (let count = 1; count <= 25; count += 1) await store.put("/app/long", String(count));
    // Wait, so that the compaction cannot remove revisions that are not backed up yet.
    await waitForBackup();
    await compact();
    await store.put("/app/recent", "");
  });
  await store.put("/app/count", "now");
  return facts;
}

const entries = (page) => page.getByRole("region", { name: "History" }).getByRole("listitem");

async function restore(page, entry, title = "Restore revision") {
  await entry.locator("summary").click();
  await entry.getByRole("button", { name: "Restore this version…" }).click();
  const dialog = page.getByRole("dialog", { name: title });
  await dialog.getByRole("button", { name: "Write" }).click();
  await dialog.waitFor({ state: "detached" });
}

const tests = {
  async "the backup shows the writer of a compacted ConfigMap, and restores it"({ page, facts }) {
    await show(page, routeOf(SETTINGS, "?tab=history"));
    await entries(page).filter({ hasText: "kubectl-edit" }).getByText('-   workers: "16"').waitFor();
    const old = entries(page).filter({ hasText: "helm" });
    await old.getByText("backup", { exact: true }).waitFor();
    await restore(page, old, `Restore revision ${facts.created}?`);
    assert.deepEqual(await store.get(SETTINGS), facts.good);
  },

  async "a key that was deleted before the compaction can be restored"({ page }) {
    await page.getByLabel("Prefix").fill("/app/gone");
    await page.getByLabel("Prefix").press("Enter");
    await entries(page).filter({ hasText: "deleted" }).getByText("- 00000000  00 ff 0d 0a").waitFor();
    await restore(page, entries(page).filter({ hasText: "created" }));
    assert.deepEqual(await store.get("/app/gone"), BINARY);
  },

  async "the tree of a compacted revision has its keys, counts and values"({ page, facts }) {
    await show(page, `${prefixOf("/")}&revision=${facts.full}`);
    await row(page, "app/").click();
    await row(page, "many/").getByText("1,500").click();
    await row(page, "0000").waitFor();
    const end = Date.now() + 30_000;
    while (!(await row(page, "1499").isVisible())) {
      assert.ok(Date.now() < end, "scrolling did not reach the end of the folder");
      await page.keyboard.press("End");
    }
    await row(page, "1499").click();
    await value(page).getByText("the last one").waitFor();
    await show(page, `${prefixOf("/")}&revision=${facts.gap}`);
    await page.getByRole("alert").getByText("the backup does not have it").waitFor();
  },

  async "the history lists the revisions that are missing from the backup"({ page }) {
    await show(page, routeOf("/app/count", "?tab=history"));
    await page.getByText("Older revisions were removed by a compaction. The backup begins later").waitFor();
    const kinds = (await entries(page).allTextContents()).map((text) => text.match(/version \d|not in the backup/)[0]);
    assert.deepEqual(kinds, ["version 6", "version 5", "not in the backup", "version 3", "version 2"]);
    await entries(page).nth(3).locator("summary").click();
    await entries(page).nth(3).getByText("- before the backup").waitFor();
    await entries(page).nth(4).locator("summary").click();
    await entries(page).nth(4).getByRole("link", { name: "Show this version" }).click();
    await value(page).getByText("before the backup").waitFor();
  },

  async "a long history in the backup is paginated, and shows the time of each change"({ page }) {
    await show(page, routeOf("/app/long", "?tab=history"));
    await page.getByRole("button", { name: "Older revisions" }).click();
    const created = entries(page).filter({ hasText: "created" });
    await created.getByText(/\d{4}-\d\d-\d\d \d\d:\d\d:\d\d/).waitFor();
    const versions = (await entries(page).locator("summary > :nth-child(2)").allTextContents()).slice(0, -1);
    assert.deepEqual(
      versions,
      Array.from({ length: 24 }, (_, older) => `version ${25 - older}`),
    );
  },

  async "hours are padded to two digits"({ page }) {
    const shown = await page.evaluate(async () => (await import("/text.js")).time("2026-12-24T04:05:06Z"));
    assert.equal(shown, "2026-12-24 04:05:06 UTC");
  },

  async "an uncompacted change gets its time from the backup"({ page }) {
    await show(page, routeOf("/app/recent", "?tab=history"));
    await entries(page)
      .getByText(/\d\d:\d\d:\d\d UTC/)
      .waitFor();
    assert.equal(await entries(page).getByText("backup", { exact: true }).count(), 0);
  },

  async "entering a time shows the keys at that time, and a deleted prefix is restored after a preview"({
    page,
    facts,
  }) {
    await store.put("/app/many/0001", "newer");
    await show(page, prefixOf("/app/many/"));
    await row(page, "0001").waitFor();
    const at = page.getByLabel("Revision or time");
    for (const [text, answer] of Object.entries({
      soon: "Enter a revision, or a time",
      "2020-01-01 9:05": "before the start of the backup",
    })) {
      await at.fill(text);
      await at.press("Enter");
      await page.getByRole("alert").getByText(answer).waitFor();
    }
    await at.fill(facts.beforeDeletion.slice(11, -1));
    await at.press("Enter");
    await row(page, "0000").waitFor();
    await page.getByRole("button", { name: "Restore deleted keys…" }).click();
    const dialog = page.getByRole("dialog");
    for (const text of ["1,499 keys will be created", "+ /app/many/0000", "left unchanged: 1.", "stay deleted: 1."])
      await dialog.getByText(text).waitFor();
    assert.equal(await store.get("/app/many/0000"), undefined);
    await picture(page, "undelete");
    await store.put("/app/many/0700", "faster");
    await dialog.getByRole("button", { name: "Restore" }).click();
    await page.getByText("1,498 keys restored").waitFor();
    const values = await Promise.all(
      ["0000", "0001", "0700", "1499", "locked"].map((name) => store.get(`/app/many/${name}`)),
    );
    assert.deepEqual(values.map(String), ["x", "newer", "faster", "the last one", "undefined"]);
  },

  async "the console fails to start if the location has no backup of this cluster"() {
    const other = join(folder, "other");
    mkdirSync(join(other, "00000000000000aa-0001"), { recursive: true });
    const refusals = { [other]: "is not a backup of this cluster", [join(folder, "none")]: "there is no backup in" };
    for (const [wrong, text] of Object.entries(refusals)) {
      const { code, printed } = await command("console", "--endpoints", store.url, "--backup", wrong);
      assert.ok(code === 1 && printed.includes(text), printed);
    }
  },
};

const facts = await fillStore();
const console = await startConsole("--write", "--backup", backupDir);
const page = await newPage(console.address);
await page.getByRole("treeitem").first().waitFor();
await run(tests, { page, facts });
