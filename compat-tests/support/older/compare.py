#!/usr/bin/env python3
"""Finds what clients of etcd 3.4, 3.5 and 3.6 lose when they move to etched.

    compare.py [--server PATH] [--reuse]

The compared tests of `api` for client calls run on each release and on etched. Their own assertions describe etcd 3.7,
so only their transcripts count. A loss is a line of the older release that etched lacks or has changed. Additions are no
loss. The command fails for a loss that losses.txt does not name. It also lists the tests that a release did not finish.
"""

import argparse
import collections
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

TESTS = Path(__file__).resolve().parents[2]
TARGET = TESTS.parent / "target"
TRANSCRIPTS = TARGET / "older-transcripts"
RELEASES = ("3.4", "3.5", "3.6")
SUITES = ("core", "api")
# The other files of `api` test flags, logs, limits and the peer port.
FILES = ("auth", "calls", "clientv3", "compact", "election", "gateway", "gateway_stream", "gateway_tls", "hash", "http", "http1",
         "lease", "lock", "maintenance", "metrics", "permissions", "put", "range", "streams", "tls_clients", "txn", "watch",
         "websocket", "wire")

# The lines of each step by their paths. A step is found by its name, and by how often that name came before.
Steps = dict[tuple[str, int], dict[str, str]]


def compared_tests(suite: str) -> list[str]:
    files = (TESTS / suite / f"{name}_test.go" for name in FILES)
    sources = "\n".join(file.read_text() for file in files if file.exists())
    return [body.split("(")[0] for body in sources.split("\nfunc ") if body.startswith("Test") and "OnBoth(t" in body]


def record(folder: Path, kind: str, program: Path) -> None:
    """Runs one side of each test with this program, unless the folder has its log."""
    if not program.exists():
        sys.exit(f"{program} is missing; `compat-tests/run --build ctl` gets the releases of etcd")
    folder.mkdir(parents=True, exist_ok=True)
    environment = {**os.environ, f"{kind.upper()}_BIN": str(program), "COMPAT_TRANSCRIPTS": str(folder)}
    other = "^etched$" if kind == "etcd" else "^etcd$"

    # Each test has a process, because an unexpected response can make its body panic.
    def run(suite: str, test: str) -> None:
        with open(folder / f"{test}.log", "wb") as log:
            subprocess.run([str(TRANSCRIPTS / f"{suite}.test"), "-test.timeout=3m", f"-test.run=^{test}$", f"-test.skip=./{other}|././{other}"],
                           cwd=TESTS / suite, env=environment, stdout=log, stderr=log, check=False)

    with ThreadPoolExecutor(4) as pool:
        for suite in SUITES:
            missing = [test for test in compared_tests(suite) if not (folder / f"{test}.log").exists()]
            list(pool.map(run, [suite] * len(missing), missing))


def read(folder: str, test: str) -> Steps:
    """The steps of a test and of its subtests."""
    steps: Steps = {}
    seen: collections.Counter[str] = collections.Counter()
    for path in sorted((TRANSCRIPTS / folder).glob(f"{test}.*.txt")):
        subtest = "".join(f"{name}/" for name in path.name.split(".")[1:-2])
        for step in ("\n" + path.read_text(errors="replace")).split("\n# ")[1:]:
            name, *lines = step.split("\n")
            name = subtest + re.sub(r"^\d\d+ ", "", name)
            steps[name, seen[name]] = {field: value for field, _, value in (line.partition(": ") for line in lines if line)}
            seen[name] += 1
    return steps


def contains(new: object, old: object) -> bool:
    """Whether a JSON value has everything that the old one has."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(contains(new.get(key), value) for key, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(contains, new, old))
    return old == new


def is_compatible(new: str, old: str) -> bool:
    """Whether two lines are equal, except for fields that were added to their JSON."""
    (new_start, _, new_rest), (old_start, _, old_rest) = (line.removesuffix("<end>").partition("{") for line in (new, old))
    try:
        return new_start == old_start and contains(json.loads("{" + new_rest), json.loads("{" + old_rest))
    except (ValueError, RecursionError):
        return new == old


def losses(old: Steps, new: Steps) -> Iterator[str]:
    for step, lines in old.items():
        if step not in new:
            yield f"{step[0]} | missing step"
            continue
        for path, value in lines.items():
            # An added header moves the later lines of a text.
            candidates = new[step].values() if path.startswith("line ") else [new[step].get(path, "")]
            if not any(is_compatible(candidate, value) for candidate in candidates):
                yield f"{step[0]} | {path} | {value} => {new[step].get(path, '(absent)')}"


def compare(release: str) -> bool:
    """Prints the result for one release, and returns whether all its losses are known."""
    rows = [line.split("\t") for line in (TESTS / "support" / "older" / "losses.txt").read_text().splitlines() if not line.startswith("#")]
    known = [re.compile(pattern) for releases, pattern, _reason in rows if release in releases.split()]
    steps, unknown = 0, 0
    for test in (test for suite in SUITES for test in compared_tests(suite)):
        old, new = read(release, test), read("etched", test)
        steps += len(old)
        if len(old) < len(new):
            print(f"PARTIAL {release} {test}: {len(old)} of {len(new)} steps")
        for loss in (f"{test} | {loss}" for loss in losses(old, new)):
            if not any(pattern.search(loss) for pattern in known):
                unknown += 1
                print(f"FAIL {release} {loss}")
    print(f"-- etcd {release}: {steps} steps, {unknown} unknown losses")
    return steps > 0 and unknown == 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--server", type=Path, default=os.environ.get("ETCHED_BIN") or TARGET / "release" / "etched")
    parser.add_argument("--reuse", action="store_true", help="run only the tests without a log in target/older-transcripts")
    options = parser.parse_args()
    sides = [(TRANSCRIPTS / release, "etcd", TARGET / "compat" / f"etcd-{release}" / "etcd") for release in RELEASES]
    sides.append((TRANSCRIPTS / "etched", "etched", options.server.resolve()))
    if not options.reuse:
        shutil.rmtree(TRANSCRIPTS, ignore_errors=True)
    for suite in SUITES:
        subprocess.run(["go", "test", "-c", "-o", str(TRANSCRIPTS / f"{suite}.test"), f"./{suite}"], cwd=TESTS, check=True)
    for side in sides:
        record(*side)
    passed = [compare(release) for release in RELEASES]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
