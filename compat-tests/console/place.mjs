// Makes a backup of the store in a temporary folder.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { etchedutl, store } from "./page.mjs";

/** Milliseconds for a backup of a million keys. */
export const PATIENCE = 600_000;

export const folder = mkdtempSync(join(tmpdir(), "console-"));
process.on("exit", () => rmSync(folder, { recursive: true, force: true }));
export const place = join(folder, "backup");

/** Runs a command to its end. */
export async function command(...words) {
  const child = spawn(etchedutl, words, { stdio: ["ignore", "ignore", "pipe"], timeout: PATIENCE });
  const printed = (await child.stderr.toArray()).join("");
  return { printed, code: child.exitCode ?? (await once(child, "exit"))[0] };
}

/** Waits until the backup has everything that was written. */
export async function stored() {
  const key = `/mark/${Date.now()}`;
  await store.put(key, "");
  const end = Date.now() + PATIENCE;
  while ((await command("backup", "history", "--from", place, key)).code !== 0) {
    assert.ok(Date.now() < end, "the backup does not get the last change");
  }
}

/** Does something while a backup runs. */
export async function backedUp(write) {
  const child = spawn(etchedutl, ["backup", "run", "--endpoints", store.url, "--to", place], { stdio: "ignore" });
  process.on("exit", () => child.kill());
  await stored();
  // The first base can be there before the watch works. A change after that base shows that it does.
  await stored();
  await write();
  await stored();
  child.kill();
  await once(child, "exit");
}
