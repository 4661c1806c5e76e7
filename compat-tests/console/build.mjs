// Compiles the console's TypeScript: node build.mjs NODE_MODULES [--check]
//
// The output is committed, so that building the console needs only cargo. `built/sources` contains a hash of the
// sources, which a test in the crate uses to detect stale output. With --check, nothing is written: the sources must
// pass the linter and compile to the committed output.

import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

const [modules, check] = process.argv.slice(2);
const here = dirname(fileURLToPath(import.meta.url));
const page = join(here, "../../crates/tools/console/page");
const run = (tool, ...args) => execFileSync(join(modules, ".bin", tool), args, { cwd: here, stdio: "inherit" });

const sources = readdirSync(page).filter((name) => /^.*\.(ts|css)$/.test(name));
const paths = [here, ...sources.map((name) => join(page, name))];
run("biome", check ? "ci" : "check", ...(check ? [] : ["--write"]), `--config-path=${here}`, ...paths);

const scripts = sources.filter((name) => name.endsWith(".ts")).sort();
const hash = createHash("sha256");
for (const name of scripts) hash.update(readFileSync(join(page, name)));

const committed = join(page, "built");
const out = check ? mkdtempSync(join(tmpdir(), "console-")) : committed;
if (!check) rmSync(out, { recursive: true, force: true });
run("tsc", "-p", page, "--outDir", out);
writeFileSync(join(out, "sources"), `${hash.digest("hex")}\n`);
if (check) {
  const contents = (folder) => readdirSync(folder).map((name) => [name, readFileSync(join(folder, name), "utf8")]);
  const isEqual = JSON.stringify(contents(out)) === JSON.stringify(contents(committed));
  rmSync(out, { recursive: true });
  if (!isEqual) throw new Error("built/ is out of date; run build.mjs without --check");
}
