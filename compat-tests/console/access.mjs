// Tests of access control and accessibility. The page must work with a keyboard, a screen reader or a small screen, and
// must reject other origins. browser.mjs runs these tests.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:http";
import { library, newPage, routeOf, row, SCREEN, show, value } from "./page.mjs";

/** Opens each view and dialog, and calls `check` once it has loaded. */
async function eachView(page, key, check) {
  await show(page, "#/keys");
  await row(page, "registry/").getByText(/\d/).waitFor();
  await check("the tree");
  await show(page, routeOf(key));
  await value(page).waitFor();
  await check("a value");
  await page.getByText("History", { exact: true }).click();
  await page.locator(".difference").waitFor();
  await check("a history");
  await page.getByRole("button", { name: "Delete…" }).click();
  await page.getByRole("dialog").locator(".difference").waitFor();
  await check("a change");
  await page.keyboard.press("Escape");
  await show(page, "#/live");
  await page.getByText("Waiting for changes").waitFor();
  await check("live");
  await show(page, `#/search?text=${btoa("config")}&prefix=${btoa("/app/c")}`);
  await page.getByText("1 match.").waitFor();
  await check("a search");
  await show(page, "#/leases");
  await page.getByRole("table", { name: "Queue of" }).waitFor();
  await check("leases");
  await show(page, "#/load");
  await page.getByRole("table", { name: "Calls" }).waitFor();
  await check("the load");
  await show(page, "#/cluster");
  for (const name of ["Members", "Usage"]) await page.getByRole("table", { name }).waitFor();
  await check("the cluster");
}

export const tests = {
  async "a login URL works once, and is removed from the address bar"({ page, console }) {
    assert.equal(new URL(page.url()).hash, "#/keys");
    const late = await newPage();
    await late.goto(console.address);
    await late.getByRole("alert").getByText("open the address that the console printed").waitFor();
    await late.goto(await console.next());
    await late.getByRole("treeitem").first().waitFor();
    await late.close();
  },

  async "another origin can neither frame nor read the console"({ console }) {
    const other = await newPage();
    const { origin } = new URL(console.address);
    await other.setContent(`<iframe src="${origin}/"></iframe>`);
    assert.match(other.frames()[1].url(), /^chrome-error:/);
    const answer = await other.evaluate((url) => fetch(url).then(String, () => "refused"), `${origin}/`);
    assert.equal(answer, "refused");
    await other.close();
  },

  async "other host names, other origins and requests without the token are refused"({ page, console }) {
    const { origin, port } = new URL(console.address);
    const authorization = `Bearer ${await page.evaluate(() => localStorage.getItem("token"))}`;
    const status = async (path, headers) => {
      const sent = request(origin + path, {
        method: "POST",
        headers: { "content-type": "application/json", ...headers },
      });
      const [answer] = await once(sent.end("{}"), "response");
      assert.match(answer.resume().headers["content-security-policy"], /frame-ancestors 'none'/);
      return answer.statusCode;
    };
    assert.equal(await status("/api/about", { authorization, origin }), 200);
    for (const path of ["/api/about", "/api/value", "/api/events", "/api/change"]) {
      assert.equal(await status(path, {}), 401);
      assert.equal(await status(path, { authorization, host: `etcd.example:${port}` }), 403);
      assert.equal(await status(path, { authorization, origin: "http://etcd.example" }), 403);
    }
  },

  async "an old version can be reached with the keyboard alone"({ page }) {
    await show(page, "#/keys");
    await page.reload();
    await row(page, "registry/").waitFor();
    const press = (...keys) =>
      keys.reduce((before, key) => before.then(() => page.keyboard.press(key)), Promise.resolve());
    /** Presses Tab until this element has the focus. */
    const tabTo = async (locator) => {
      for (let presses = 0; presses < 50; presses += 1) {
        if (await locator.evaluate((found) => found === document.activeElement)) return;
        await press("Tab");
      }
      assert.fail(`Tab does not reach ${locator}`);
    };
    await tabTo(page.getByRole("tree"));
    await page.keyboard.type("registry");
    await press("ArrowRight");
    await row(page, "configmaps/").waitFor();
    await press("ArrowDown", "ArrowRight");
    const settings = row(page, "settings");
    await settings.waitFor();
    assert.deepEqual(await settings.evaluate((line) => [line.ariaLevel, line.ariaPosInSet, line.ariaSetSize]), [
      "5",
      "1",
      "1",
    ]);
    await press("ArrowDown", "ArrowDown", "Enter");
    await value(page).waitFor();
    await tabTo(page.getByRole("radio", { name: "Value" }));
    await press("ArrowRight");
    const created = page.getByRole("listitem").filter({ hasText: "created" }).locator("summary");
    await created.waitFor();
    await tabTo(created);
    await press("Enter");
    const restore = page.getByRole("button", { name: "Restore this version…" });
    await restore.last().waitFor();
    await tabTo(restore.last());
    await press("Enter");
    await page.getByRole("dialog").getByText("Restore revision").waitFor();
    await press("Escape");
    await page.getByRole("dialog").waitFor({ state: "detached" });
    await page.getByLabel("Prefix").fill("/app/");
    await press("Enter");
    await row(page, "config.json").waitFor();
    assert.equal(await page.evaluate(() => document.activeElement.ariaLabel), "Prefix", "a search keeps the focus");
  },

  async "axe finds no accessibility violations in the light or dark theme"({ page, facts }) {
    await page.evaluate(library("axe-core").source);
    const grounds = new Set();
    for (const [colorScheme, options] of Object.entries({ light: {}, dark: { runOnly: ["color-contrast"] } })) {
      await page.emulateMedia({ colorScheme });
      grounds.add(await page.evaluate(() => getComputedStyle(document.body).backgroundColor));
      await eachView(page, facts.settings, async (view) => {
        const { violations } = await page.evaluate(
          (given) => axe.run({ ...given, preload: false, resultTypes: ["violations"] }),
          options,
        );
        const found = violations.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`));
        assert.deepEqual(found, [], `${view}, ${colorScheme}: ${found}`);
      });
    }
    assert.equal(grounds.size, 2);
    await page.emulateMedia({ colorScheme: null });
  },

  async "the page fits a screen that is 360 pixels wide"({ page, facts }) {
    await page.setViewportSize({ width: 360, height: 640 });
    await eachView(page, facts.settings, async (view) => {
      const tooWide = (parts) =>
        parts.filter((part) => part.scrollWidth > part.clientWidth).map((part) => part.localName);
      assert.deepEqual(await page.locator("body, main, .detail, dialog").evaluateAll(tooWide), [], view);
      assert.ok(await page.getByText("writable").isVisible());
    });
    await show(page, "#/keys");
    await page.getByLabel("Prefix").fill(facts.settings);
    await page.getByLabel("Prefix").press("Enter");
    await page.getByRole("button", { name: "‹ Keys" }).click();
    await row(page, "settings").click();
    await value(page).waitFor();
    await page.setViewportSize(SCREEN);
  },
};
