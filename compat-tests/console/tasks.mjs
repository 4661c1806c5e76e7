// Tests of everyday tasks on a single member, also while it restarts. See page.mjs for how to run this file by itself.
//
// CONTROL is a URL with the paths /stop and /start, which kill the member and start it again.

import assert from "node:assert/strict";
import { newPage, prefixOf, routeOf, row, run, show, startConsole, store, value } from "./page.mjs";
import { base64, configMap } from "./store.mjs";

const GONE = { state: "detached" };
/** The time that a view waits before it reads again. Tests skip it by advancing the page's clock. */
const PAUSE_MILLIS = 2000;

const button = (page, name) => page.getByRole("button", { name, exact: true });
const click = (page, name) => button(page, name).click();
const liveOf = (prefix) => prefixOf(prefix).replace("keys", "live");
const searchOf = (text) => `#/search?text=${encodeURIComponent(base64(text))}`;
const events = (page) => page.getByRole("list", { name: "Events" }).getByRole("listitem");
const control = async (action) => assert.ok((await fetch(`${process.env.CONTROL}/${action}`)).ok);
const putMany = (key, count) => Promise.all(Array.from({ length: count }, () => store.put(key, "x")));

async function deletePrefix(prefix) {
  const range = { key: base64(prefix), range_end: base64(`${prefix.slice(0, -1)}0`) };
  return Number((await store.call("/v3/kv/deleterange", range)).header.revision);
}

async function enter(page, label, text) {
  await page.getByLabel(label, { exact: true }).fill(text);
  await page.getByLabel(label, { exact: true }).press("Enter");
}

/** Opens another page of the console. With `isFrozen`, its time passes only when the test advances its clock. */
async function open(console, hash, { isFrozen = false } = {}) {
  const page = await newPage();
  await (isFrozen ? page.clock.pauseAt(Date.now()) : page.clock.install());
  await page.goto(await console.next());
  await page.getByText("writable").waitFor();
  await show(page, hash);
  return page;
}

/** Waits until a table of rates states this period, and returns the rate in the row called `name`. */
async function rateOf(page, table, name, seconds) {
  const found = page.getByRole("group", { name: table });
  await found.locator("..").getByText(`Average over the last ${seconds} s.`).waitFor();
  return found.getByRole("row").filter({ hasText: name }).locator(".share").textContent();
}

const tests = {
  async "Load shows the same rate for a key and for Put, over a stated period"({ console }) {
    const page = await open(console, "#/load", { isFrozen: true });
    const keys = page.locator(".rates");
    await page.getByText("healthy", { exact: true }).waitFor();
    if (process.env.SERVER === "etched") await click(page, "Watch all keys");
    await keys.getByText("Measuring…").waitFor();
    await page.clock.fastForward(2000);
    await keys.getByText("Nothing has changed in the last 2 s.").waitFor();
    await putMany("/load/busy", 100);
    await page.clock.fastForward(5000);
    assert.equal(await rateOf(page, "Most written keys", "/load/busy", 5), "20.0");
    assert.equal(await rateOf(page, "Calls", "Put", 5), "20.0");
    // A page takes no samples while it is hidden, and that time must not count.
    await page.clock.fastForward(60_000);
    await keys.getByText("Measuring…").waitFor();
    assert.equal(await page.getByRole("table", { name: "Calls" }).count(), 0);
    await page.close();
  },

  async "Live neither counts nor dates the events that it missed during a pause"({ console }) {
    const page = await open(console, liveOf("/live/"), { isFrozen: true });
    await page.getByText("Waiting for changes").waitFor();
    await click(page, "Pause");
    await page.getByText("Paused.").waitFor();
    await putMany("/live/busy", 100);
    await page.clock.fastForward(15_000);
    await click(page, "Continue");
    await page.getByText("100 changes so far").waitFor();
    await putMany("/live/busy", 40);
    await page.getByText("140 changes so far").waitFor();
    await page.clock.fastForward(2000);
    assert.equal(await rateOf(page, "Most written keys", "/live/busy", 2), "20.0");
    assert.equal(await rateOf(page, "Changes per second", "/live/", 2), "20.0");
    assert.equal(await events(page).filter({ hasText: "time unknown" }).count(), 100);
    assert.equal(await events(page).locator("time").count(), 40);
    await page.close();
  },

  async "a search finds the text that is displayed, in any case and script"({ page }) {
    await store.put("/search/city", '{"city": "\\u5317\\u4eac"}');
    await store.put("/search/ΟΔΌΣ", "Москва");
    await store.put("/search/object", configMap("web", { colour: "teal" }, [["helm", "2026-12-01T14:03:10Z"]]));
    const keys = { 北京: "city", мОСКВА: "ΟΔΌΣ", "colour: teal": "object", οδός: "ΟΔΌΣ" };
    for (const [text, key] of Object.entries(keys)) {
      await show(page, searchOf(text));
      await page.getByRole("link", { name: `/search/${key}` }).waitFor();
      await page.getByText("1 match.").waitFor();
      await page.getByRole("list", { name: "Matches" }).getByText(new RegExp(text, "iu")).waitFor();
    }
  },

  async "a deleted prefix is offered as it was before the deletion"({ page }) {
    await store.fill(["/shop/a", "/shop/b/1", "/shop/c"], "x");
    const deleted = await deletePrefix("/shop/");
    await putMany("/other", 20);
    await show(page, "#/keys");
    await enter(page, "Prefix", "/shop/");
    await page.getByText(`Revision ${deleted} deleted 3 keys with this prefix.`).waitFor();
    await page.getByRole("link", { name: "Show the prefix before the deletion" }).click();
    await row(page, "b/").waitFor();
    await click(page, "Restore deleted keys…");
    await click(page, "Restore");
    await page.getByText("3 keys restored").waitFor();
    await button(page, "Back to now").waitFor(GONE);
    // If the keys are deleted one by one, the last deletion alone would show only one of them.
    for (const key of ["/shop/a", "/shop/b/1", "/shop/c"]) await store.delete(key);
    await enter(page, "Prefix", "/shop");
    await page.getByText("deleted 1 key with this prefix.").waitFor();
    await page.getByRole("link", { name: "Show its 3 keys at revision" }).click();
    await row(page, "a").waitFor();
  },

  async "the buttons use a prefix and a revision that were typed but not submitted"({ page }) {
    const before = await store.put("/typed/early", "x");
    await store.put("/typed/late", "x");
    await store.put("/typed-too/key", "x");
    const last = (await deletePrefix("/typed-too/")) - 1;
    await deletePrefix("/typed/");
    await show(page, `#/keys?revision=${last}`);
    await row(page, "typed/").waitFor();
    await page.getByLabel("Prefix").fill("/typed/");
    await page.getByLabel("Revision").fill(String(before));
    await click(page, "Restore deleted keys…");
    const dialog = page.getByRole("dialog", { name: "Restore the deleted keys under /typed/?" });
    await dialog.getByText(`1 key will be created, with the values of revision ${before}.`).waitFor();
    await click(page, "Cancel");
    await page.getByLabel("Revision").fill(String(last));
    await click(page, "Find anywhere");
    await page.getByText("2 matches.").waitFor();
  },

  async "the editor asks before it discards text"({ page }) {
    const question = page.getByRole("dialog", { name: "Discard your changes?" });
    const field = page.getByRole("textbox", { name: "Value" });
    const mayLeave = () => page.evaluate(() => dispatchEvent(new Event("beforeunload", { cancelable: true })));
    await store.put("/draft", "stored");
    await show(page, routeOf("/draft"));
    await click(page, "Edit…");
    await field.press("Escape");
    await field.waitFor(GONE);
    await click(page, "Edit…");
    await field.fill("typed");
    // A browser closes an ordinary dialog at the second Escape, whatever the page says.
    for (let round = 0; round < 3; round += 1) {
      await page.keyboard.press("Escape");
      await question.waitFor();
      await page.keyboard.press("Escape");
      await question.waitFor(GONE);
    }
    await click(page, "Cancel");
    await click(page, "Keep editing");
    assert.equal(await field.inputValue(), "typed");
    assert.equal(await mayLeave(), false);
    await click(page, "Cancel");
    await click(page, "Discard");
    await page.locator("dialog").first().waitFor(GONE);
    assert.equal(await mayLeave(), true);
    await click(page, "New key…");
    await page.getByLabel("Key", { exact: true }).fill("/only/a/name");
    await page.keyboard.press("Escape");
    await click(page, "Discard");
    await page.locator("dialog").first().waitFor(GONE);
  },

  async "a lock that is named like a lease is found, and can be revoked without waiters"({ page }) {
    const { ID: lease } = await store.call("/v3/lease/grant", { TTL: 600 });
    const id = BigInt(lease).toString(16);
    await store.call("/v3/lock/lock", { name: base64("deadbeef0001"), lease });
    await show(page, "#/leases");
    await enter(page, "Lease or lock", id);
    await page.getByRole("heading", { name: `Lease ${id}` }).waitFor();
    await enter(page, "Lease or lock", "deadbeef0001");
    await page.getByRole("table", { name: "Queue of deadbeef0001" }).getByText("holder").waitFor();
    await click(page, "Revoke the lease…");
    await click(page, "Revoke");
    await page.getByText("The lease was revoked").waitFor();
    await page.clock.fastForward(PAUSE_MILLIS);
    await page.getByText("No lock has this name, and no lease has this ID.").waitFor();
    assert.equal(await store.get(`deadbeef0001/${id}`), undefined);
  },

  async "the start page promises the writer only for Kubernetes objects"({ page }) {
    await show(page, "#/keys");
    await page.getByText("For a Kubernetes object, it also names the program that wrote each one.").waitFor();
    assert.doesNotMatch(await page.locator(".help").textContent(), /who changed/);
  },

  async "every view and the Write button recover after a restart"({ page, console }) {
    await store.put("/restart/folder/key", "x");
    await store.put("/restart/key", "first");
    const revision = await store.put("/restart/key", "second");
    const live = await open(console, liveOf("/restart/"));
    await live.getByText("Waiting for changes").waitFor();
    const others = [await open(console, "#/search"), await open(console, "#/search")];
    const [tree, search] = others;
    await show(page, routeOf("/restart/key", "?tab=history"));
    await page.getByText("+ second").waitFor();
    await click(page, "Edit…");
    await page.getByRole("textbox", { name: "Value" }).fill("third");
    await click(page, "Review…");
    await page.getByText("+ third").waitFor();

    await control("stop");
    try {
      await click(page, "Write");
      await show(tree, routeOf("/restart/key", `?revision=${revision}&${prefixOf("/restart/").split("?")[1]}`));
      await show(search, searchOf("/restart/folder"));
      for (const part of [live, page.getByRole("dialog"), tree.locator(".side"), tree.locator(".detail"), search])
        await part.getByRole("alert").getByText("Cannot reach the cluster").waitFor();
    } finally {
      await control("start");
    }

    for (const other of [page, live, ...others]) await other.clock.fastForward(PAUSE_MILLIS);
    await page.getByText("The cluster is available again.").waitFor();
    assert.equal(String(await store.get("/restart/key")), "second", "the console repeats no write by itself");
    await click(page, "Write");
    await page.getByText("changed 2 times").waitFor();
    await events(live).getByText("/restart/key").waitFor();
    await row(tree, "folder/").getByText("1").waitFor();
    await value(tree).getByText("second").waitFor();
    await search.getByText("1 match.").waitFor();
    for (const other of [live, ...others]) {
      assert.equal(await other.getByRole("main").getByText("Cannot reach the cluster").count(), 0);
      await other.close();
    }
  },

  // This test must run last, because it compacts the history that the others need.
  async "Live continues after a compaction, and marks the gap"({ page }) {
    await show(page, liveOf("/gap/"));
    await page.getByText("Waiting for changes").waitFor();
    await click(page, "Pause");
    await page.getByText("Paused.").waitFor();
    await store.put("/gap/lost", "x");
    const revision = await store.put("/other", "x");
    await store.call("/v3/kv/compaction", { revision });
    await store.put("/gap/kept", "x");
    await click(page, "Continue");
    await page.getByRole("alert").getByText("were compacted").waitFor();
    await page.clock.fastForward(PAUSE_MILLIS);
    await page.getByText("1 change so far").waitFor();
    await page.clock.fastForward(PAUSE_MILLIS);
    await events(page).first().getByText("/gap/kept").waitFor();
    await events(page).last().getByText(`The events before revision ${revision} were compacted.`).waitFor();
  },
};

const console = await startConsole("--write");
const page = await newPage();
await page.clock.install();
await page.goto(console.address);
await run(tests, { page, console });
