#!/usr/bin/env python3
"""Runs etcd's robustness suite, go.etcd.io/etcd/tests/v3/robustness, on a build of etched that has failpoints.

    robustness.py [--server PATH] [--only REGEX] [--count N]

The suite is compiled unchanged from the Go module beside this file. Each scenario starts a cluster, sends it requests,
causes one fault, and compares what the clients saw with etcd's model and with the members' logs. The scenarios of
TestRobustnessRegression once showed bugs of etcd. Those of TestRobustnessExploratory choose their fault at random.

The suite gets no older release of etcd. With one, it would start that release on a data directory of etched.
"""

import argparse
import os
import subprocess
import sys
import tempfile

import run

SUITE = "go.etcd.io/etcd/tests/v3/robustness"
BUILT = os.path.join(run.ROOT, "target", "compat")
# The log of the suite is here, and the data and histories of scenarios that have failed.
RESULTS = os.path.join(BUILT, "robustness")
# The suite needs it to find the leader.
ETCDCTL = os.path.join(BUILT, "etcd", "etcdctl")
MINUTES_OF_A_ROUND_MAX = 30


def build_server() -> str:
    """Builds etched with failpoints and debug assertions, and returns its path."""
    command = ["cargo", "build", "--package", "etched", "--bin", "etched", "--features", "failpoints"]
    subprocess.run(command, cwd=run.ROOT, check=True)
    return os.path.join(run.ROOT, "target", "debug", "etched")


def build_suite() -> str:
    suite = os.path.join(BUILT, "robustness.test")
    subprocess.run(["go", "test", "-c", "-o", suite, SUITE], cwd=run.HERE, check=True)
    subprocess.run(["go", "build", "-o", ETCDCTL, "go.etcd.io/etcd/etcdctl/v3"], cwd=run.TESTS, check=True)
    return suite


def run_round(suite: str, server: str, only: str, log_path: str) -> int:
    """Runs each chosen scenario once, in namespaces of its own, and returns the suite's exit status."""
    with tempfile.TemporaryDirectory(prefix="etched-robustness-") as scratch, open(log_path, "wb") as log:
        programs, folder = os.path.join(scratch, "bin"), os.path.join(scratch, "tests", "robustness")
        os.makedirs(programs)
        os.makedirs(folder)
        os.symlink(server, os.path.join(programs, "etcd"))
        os.symlink(ETCDCTL, os.path.join(programs, "etcdctl"))
        os.symlink(os.path.join(run.suite_folder(), "fixtures"), os.path.join(scratch, "tests", "fixtures"))
        arguments = ["-bin-dir", programs, "-test.run", only, "-test.v=test2json"]
        command = run.isolated(scratch, [suite, *arguments, f"-test.timeout={MINUTES_OF_A_ROUND_MAX}m"])
        # With EXPECT_DEBUG, the log has the lines of the members too.
        variables = {"TMPDIR": scratch, "RESULTS_DIR": RESULTS, "EXPECT_DEBUG": "true"}
        environment = {**run.without_etcd_variables(), **variables}
        ended = subprocess.run(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log,
                               stderr=subprocess.STDOUT, check=False)
    return ended.returncode


def main() -> None:
    parser = argparse.ArgumentParser(description="Runs etcd's robustness suite on etched.")
    parser.add_argument("--server", help="a program with failpoints; without this flag, etched is built")
    parser.add_argument("--only", default=".", help="the scenarios to run, as for `go test -run`")
    parser.add_argument("--count", type=int, default=1, help="how often to run each scenario")
    options = parser.parse_args()
    server = os.path.realpath(options.server or build_server())
    os.makedirs(RESULTS, exist_ok=True)
    suite, passed, failed = build_suite(), 0, 0
    for number in range(1, options.count + 1):
        log_path = os.path.join(RESULTS, f"round-{number}.log")
        status = run_round(suite, server, options.only, log_path)
        results: dict[str, tuple[str, float]] = run.parse(log_path)
        for case, (outcome, seconds) in results.items():
            print(f"{outcome.lower():4}  {case}  ({seconds:.0f} s)", flush=True)
        # The suite skips a scenario if the server has no failpoints.
        bad = sum(outcome != "PASS" for outcome, _ in results.values())
        passed += len(results) - bad
        if bad or status != 0 or not results:
            failed += max(bad, 1)
            print(f"      log: {os.path.relpath(log_path, run.ROOT)}", flush=True)
    print(f"{passed} passed, {failed} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
