"""Switches known bugs on in the server's code, one at a time, and checks that the tests find each of them.

    cargo xtask bugs [--members | --gate] [NAME...]

The bugs of `bugs.toml` are written into a copy of the repository, which is built once. The variable KNOWN_BUG switches
one of them on. A test that fails runs again without the bug, and must then pass.
With `--members`, only the simulation of whole members is built, optimised, and only its tests look for the bugs.
With `--gate`, only the tests and seeds of the gate are tried, and one finder is enough for a bug.
The output is a table. `--check` only checks that the texts to be replaced and the finders are still there, and that the
gate runs a finder of each bug.
"""

import json
import os
import re
import subprocess
import sys
import time
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
WORK = ROOT / "target" / "bugs"
COPY = WORK / "copy"
# Each simulation, and its test.
SIMULATIONS = {
    "membership": "simulated_clusters_survive_member_loss",
    "members": "simulated_members_stay_equal_under_faults",
    "operator": "simulated_operator_actions_lose_no_data",
    "api": "simulated_clients_observe_the_api_guarantees",
}
# The explicit scenarios that run with the fixed seeds of a simulation, by the start of their names.
SCENARIOS = {"members": "scenarios::", "membership": "scenarios::"}
# Without `--gate`, a finder tries the seeds from 1 to this one.
SEEDS_MAX = {"membership": 1000, "members": 300, "operator": 100, "api": 3000, "robust": 30}
# These suites can also fail by chance. So their failure counts only if its output has the text `says`.
SUITES = ("robust", "crash", "etcd3")
TESTS = ROOT / "compat-tests"
# The folder of each part of `compat-tests/run` that has another name.
FOLDERS = {"kube-apiserver": "kube"}


@dataclass
class Programs:
    """The result of the build."""

    server: Path
    # The program that has each test, the test's name with its modules, and the folder of its crate.
    tests: dict[str, tuple[str, str, Path]]
    # The finders and seeds that have passed without a bug. Many bugs share a finder, which needs only one such run.
    passed: set[tuple[str, int | None]] = field(default_factory=set)


def with_bugs(bugs: list[dict[str, Any]]) -> dict[str, bytes]:
    """The files that have bugs."""
    texts: dict[str, str] = {}
    for bug in bugs:
        is_on = f'std::env::var_os("KNOWN_BUG").is_some_and(|name| name == "{bug["name"]}")'
        for change in bug["change"]:
            text = texts.get(change["file"]) or (ROOT / change["file"]).read_text(encoding="utf-8")
            if text.count(change["old"]) != 1:
                sys.exit(f"bug {bug['name']}: {change['file']} must have this text exactly once: {change['old']}")
            texts[change["file"]] = text.replace(change["old"], change["new"].replace("BUG", is_on))
    return {name: text.encode() for name, text in texts.items()}


def write_copy(changed: dict[str, bytes]) -> None:
    """Writes only files that differ, because cargo looks at their times."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.run(listing, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.split("\0"):
        if not (ROOT / name).is_file():
            continue
        content, path = changed.get(name) or (ROOT / name).read_bytes(), COPY / name
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def build(only_members: bool) -> Programs:
    """Builds the copy as `cargo xtask test` builds its tests, or as `cargo xtask sim` builds its own."""
    what = ["--workspace", "--tests", "--features=xtask/codegen"]
    if only_members:
        what = ["--profile=sim", "--package=etched-sim", "--test=whole_members"]
    command = ["cargo", "test", "--no-run", *what, "--message-format=json-render-diagnostics"]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(WORK / "build"), "CARGO_INCREMENTAL": "0"}
    built = subprocess.run(command, cwd=COPY, env=environment, check=False, stdout=subprocess.PIPE, text=True)
    if built.returncode != 0:
        sys.exit("the copy with bugs does not compile")
    tests = {}
    for message in map(json.loads, built.stdout.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            program, folder = message["executable"], Path(message["manifest_path"]).parent
            listed = subprocess.run([program, "--list"], check=True, stdout=subprocess.PIPE, text=True).stdout
            for test in (line.removesuffix(": test") for line in listed.splitlines() if line.endswith(": test")):
                tests[test.rpartition("::")[2]] = (program, test, folder)
    return Programs(WORK / "build" / "debug" / "etched", tests)


def command_of_gate(finder: str) -> list[str] | None:
    """The command of the gate that runs a finder in `compat-tests`, reduced to that finder. None if the gate lacks it."""
    test, _, part = finder.rpartition(" ")
    for command in json.loads(os.environ["GATE_COMMANDS"]):
        if part == "crash" and command[:3] == ["go", "run", "./crash"]:
            return command
        if command[0] != "./run" or part not in command:
            continue
        options = [word for word in command if word.startswith("--")]
        if test:
            sources = "".join(path.read_text(encoding="utf-8") for path in (TESTS / FOLDERS.get(part, part)).glob("*_test.go"))
            marks = [mark for mark, name in re.findall(r"^(?://test:(timed|long)\n)?func (Test\w+)", sources, re.MULTILINE)
                     if re.search(test.split("/")[0], name)]
            if not any(not mark or (mark == "timed" and "--timed=skip" not in options) for mark in marks):
                continue
            options.append(f"--only={test}")
        return ["./run", *options, part]
    return None


def is_rust(finder: str) -> bool:
    """Whether a finder is a Rust test. The gate runs all of those."""
    return finder not in SUITES and not finder.startswith("Test")


def is_in_gate(finder: str) -> bool:
    """Whether the gate runs a finder."""
    return is_rust(finder) or command_of_gate(finder) is not None


def missing_finders(bugs: list[dict[str, Any]]) -> list[str]:
    """The finders that name no test."""
    search = ["git", "grep", "--untracked", "-hoE", r"(func Test|fn )\w+", "--", "*.go", "*.rs"]
    functions = subprocess.run(search, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    named = {finder for bug in bugs for finder in bug["finders"]} - {*SUITES, *SIMULATIONS}
    patterns = {finder: f"fn {finder}\n" if is_rust(finder) else re.split("[ /]", finder)[0] for finder in named}
    return sorted(finder for finder, pattern in patterns.items() if not re.search(pattern, functions))


def failure(programs: Programs, finder: str, bug: str, seed: int | None) -> str | None:
    """Runs a finder once, and returns its output if it fails. Without a seed, it runs as in the gate."""
    environment = {**os.environ, "KNOWN_BUG": bug, "ETCHED_BIN": str(programs.server), "ETCHED_SHRINK": "0"}
    if seed is not None:
        environment["ETCHED_SEED"] = str(seed)
    folder = TESTS
    if is_rust(finder):
        program, test, folder = programs.tests[SIMULATIONS.get(finder, finder)]
        command = [program, "--exact", test]
        if seed is None and finder in SCENARIOS:
            command += [name for owner, name, _ in programs.tests.values()
                        if owner == program and name.startswith(SCENARIOS[finder])]
    elif finder == "robust" and seed is not None:
        command = ["./run", f"--seed={seed}", "--rounds=1", "robust"]
    else:
        command = command_of_gate(finder) or ["./run", "--only", *finder.split()]
    path = WORK / f"{bug or 'none'}-{finder.split()[0].replace('/', '-')}.log"
    with path.open("wb") as log:
        ended = subprocess.run(command, cwd=folder, env=environment, stdout=log, stderr=log, check=False)
    return path.read_text(encoding="utf-8", errors="replace") if ended.returncode != 0 else None


def find(programs: Programs, finder: str, bug: dict[str, Any], as_gate: bool) -> str | None:
    """How a finder has found a bug. A finder that also fails without the bug ends the run."""
    began = time.monotonic()
    seeds = range(1, SEEDS_MAX[finder] + 1) if finder in SEEDS_MAX and not as_gate else range(0)
    # Without a seed, a simulation runs its fixed seeds and scenarios, which reach cases that are too rare for the range.
    for seed in [*seeds, None]:
        output = failure(programs, finder, bug["name"], seed)
        if output is None or (finder in SUITES and bug["says"] not in output):
            continue
        took = time.monotonic() - began
        if (finder, seed) not in programs.passed and failure(programs, finder, "", seed) is not None:
            sys.exit(f"{finder} fails without a bug: see the logs in target/bugs")
        programs.passed.add((finder, seed))
        return f"`{finder.split()[0]}`" + (f", seed {seed}" if seed else "") + f", {took:.0f} s"
    return None


def main() -> None:
    """Looks for the named bugs, or for all."""
    bugs = tomllib.loads((HERE / "bugs.toml").read_text(encoding="utf-8"))["bug"]
    if sys.argv[1:] == ["--check"]:
        if missing := missing_finders(bugs):
            sys.exit(f"these finders name no test: {', '.join(missing)}")
        if lost := [bug["name"] for bug in bugs if not any(map(is_in_gate, bug["finders"]))]:
            sys.exit(f"the gate runs no finder of these bugs: {', '.join(lost)}")
        print(f"{len(bugs)} known bugs fit into {len(with_bugs(bugs))} files")
        return
    known = [bug["name"] for bug in bugs]
    only_members = sys.argv[1:2] == ["--members"]
    as_gate = sys.argv[1:2] == ["--gate"]
    names = sys.argv[1 + (only_members or as_gate):] or known
    if not set(names) <= set(known):
        sys.exit(f"usage: cargo xtask bugs [--members | --gate] [NAME...], with these names: {', '.join(known)}")
    write_copy(with_bugs(bugs))
    programs, results = build(only_members), []
    print("| name | bug | found by |\n| --- | --- | --- |")
    of_members = (*SIMULATIONS, *programs.tests)
    for bug in (bug for bug in bugs if bug["name"] in names):
        finders = [finder for finder in bug["finders"] if not only_members or finder in of_members]
        if not finders:
            continue
        found = {}
        # The fastest finders come first.
        for finder in sorted(finders, key=lambda finder: (finder in SUITES, finder in SEEDS_MAX)):
            is_tried = not as_gate or is_in_gate(finder)
            found[finder] = find(programs, finder, bug, as_gate) if is_tried else None
            if as_gate and found[finder]:
                break
        cells = "; ".join(how or f"NOT by `{finder}`" for finder, how in found.items())
        print(f"| {bug['name']} | {bug['what']} | {cells} |", flush=True)
        results.append(any(found.values()) if as_gate else all(found.values()))
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
