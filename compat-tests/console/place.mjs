// Backs up the store to a temporary directory.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { etchedutl, store } from "./page.mjs";

/** A timeout that is long enough to back up a million keys. */
export const BACKUP_TIMEOUT_MILLIS = 600_000;

export const folder = mkdtempSync(join(tmpdir(), "console-"));
process.on("exit", () => rmSync(folder, { recursive: true, force: true }));
export const backupDir = join(folder, "backup");

/** Runs etchedutl until it exits. */
export async function command(...args) {
  const child = spawn(etchedutl, args, { stdio: ["ignore", "ignore", "pipe"], timeout: BACKUP_TIMEOUT_MILLIS });
  const printed = (await child.stderr.toArray()).join("");
  return { printed, code: child.exitCode ?? (await once(child, "exit"))[0] };
}

/** Waits until the backup contains all previous writes. */
export async function waitForBackup() {
  const key = `/mark/${Date.now()}`;
  await store.put(key, "");
  const end = Date.now() + BACKUP_TIMEOUT_MILLIS;
  while ((await command("backup", "history", "--from", backupDir, key)).code !== 0) {
    assert.ok(Date.now() < end, "the last change did not reach the backup");
  }
}

/** Calls `write` while a backup is running. */
export async function withBackup(write) {
  const child = spawn(etchedutl, ["backup", "run", "--endpoints", store.url, "--to", backupDir], { stdio: "ignore" });
  process.on("exit", () => child.kill());
  await waitForBackup();
  // The first base can be stored before the watch has started. A second write proves that the watch works.
  await waitForBackup();
  await write();
  await waitForBackup();
  child.kill();
  await once(child, "exit");
}
