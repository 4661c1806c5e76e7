// Tests each feature of the console once with TLS, client certificates, users and several members. See page.mjs for how
// to run this file by itself.

import assert from "node:assert/strict";
import { newPage, prefixOf, routeOf, row, run, show, startConsole, store, value } from "./page.mjs";
import { base64 } from "./store.mjs";

const MEMBERS = Number(process.env.MEMBERS ?? 1);

/** Creates keys, and users with the password "secret". root has full access, and reader may read the prefix /team/. */
async function fillStore() {
  await store.put("/team/colour", "red");
  await store.put("/team/colour", "green");
  await store.put("/other/colour", "blue");
  const auth = (method, body) => store.call(`/v3/auth/${method}`, body);
  for (const name of ["root", "reader"]) {
    await auth("role/add", { name });
    await auth("user/add", { name, password: "secret" });
    await auth("user/grant", { user: name, role: name });
  }
  const perm = { permType: "READ", key: base64("/team/"), range_end: base64("/team0") };
  await auth("role/grant", { name: "reader", perm });
  await auth("enable", {});
}

const tests = {
  async "root can use every feature"({ page }) {
    await row(page, "team/").click();
    await row(page, "colour").click();
    await value(page).getByText("green").waitFor();
    await page.getByText("History", { exact: true }).click();
    await page.getByRole("listitem").filter({ hasText: "created" }).locator("summary").click();
    await page.getByRole("button", { name: "Restore this version…" }).click();
    await page.getByRole("button", { name: "Write" }).click();
    await value(page).getByText("red").waitFor();
    await page.getByRole("button", { name: "Edit…" }).click();
    await page.getByRole("textbox", { name: "Value" }).fill("yellow");
    await page.getByRole("button", { name: "Review…" }).click();
    await page.getByRole("button", { name: "Write" }).click();
    await value(page).getByText("yellow").waitFor();
    await show(page, "#/cluster");
    const members = page.getByRole("table", { name: "Members" });
    await members.getByText("leader").waitFor();
    assert.equal(await members.getByRole("row").count(), MEMBERS + 1);
    const serving = members.getByText("serving", { exact: true });
    await serving.nth(MEMBERS - 1).waitFor();
    await page.getByRole("table", { name: "Usage" }).getByText("/team/").waitFor();
    await page.getByRole("table", { name: "Roles" }).getByText("/team/*").waitFor();
    await page.getByRole("list", { name: "Latest values" }).waitFor();
  },

  async "an expiring certificate is shown if the server reports it"({ page }) {
    const metrics = await (await fetch(`${process.argv[2].split(",")[0]}/metrics`)).text();
    if (metrics.includes("\netched_")) await page.getByText('The certificate of the CA "ca" expires on').waitFor();
  },

  async "a user with read access to one prefix gets a link to it, and cannot write"() {
    const console = await startConsole("--write", "--user", "reader:secret");
    const page = await newPage(console.address);
    await page.getByText("You do not have permission to list these keys.").waitFor();
    await page.getByRole("link", { name: "/team/*" }).click();
    await row(page, "colour").click();
    await value(page).getByText("yellow").waitFor();
    await page.getByRole("button", { name: "Delete…" }).click();
    await page.getByRole("button", { name: "Delete", exact: true }).click();
    await page.getByRole("dialog").getByText("none of your roles allows").waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();
    await show(page, routeOf("/other/colour"));
    await page.getByRole("alert").getByText("none of your roles allows").waitFor();
    await show(page, "#/live");
    await page.getByRole("alert").getByText("Permission denied: none of your roles").waitFor();
    await page.getByText("Unknown, because the watch is not running.").first().waitFor();
    await show(page, "#/cluster");
    await page.getByRole("table", { name: "Roles" }).getByText("/team/*").waitFor();
    await page.getByRole("table", { name: "Members" }).waitFor();
    // The test certificates are valid for one day, so the only finding is their upcoming expiry.
    const findings = page.getByRole("region", { name: "Health" }).locator("> :not(.verdict)");
    const others = findings.filter({ hasNotText: /certificate .* expires on/ });
    await others.first().waitFor({ state: "detached" });
    await page.close();
    console.close();
  },

  async "a client certificate's common name authenticates its user"() {
    const console = await startConsole();
    const page = await newPage(console.address);
    await page.getByRole("link", { name: "/team/*" }).click();
    await row(page, "colour").waitFor();
    await show(page, `#/live${prefixOf("/team/").slice("#/keys".length)}`);
    await page.getByText("Waiting for changes").waitFor();
    await page.close();
    console.close();
  },
};

await fillStore();
const console = await startConsole("--write", "--user", "root:secret");
const page = await newPage(console.address);
await run(tests, { page, console });
