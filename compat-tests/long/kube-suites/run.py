#!/usr/bin/env python3
"""Runs Kubernetes' own tests about storage, each on etched and on real etcd.

    run.py [--server PATH] [--only REGEX] [--jobs N] [--build] [SUITE...]

The suites are compiled through the Go module in kube/build; nothing of them is copied here. Each test function gets a
new server (serve.py), and network, pid and mount namespaces of its own. It needs Go, util-linux and iproute2.

The tests of k8s.io/apiserver normally embed etcd. In that module, kube/build/external makes them start the server
under test instead.

A test passes if it passes on both servers, with the same subtests. It fails if it does not use the server that it is
given, because it would show nothing. The logs stay in target/compat/suites/logs.

The suite `switch` runs conformance tests twice, through switch_test.go: while etcd's members restart (the control), and
while they are replaced by etched and back. A test that passes in the control must also pass during the switch.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path

HERE = Path(__file__).resolve().parent
TESTS = HERE.parent.parent
ROOT = TESTS.parent
MODULE = TESTS / "kube" / "build"
BUILT = ROOT / "target" / "compat" / "suites"
KUBERNETES = "k8s.io/kubernetes/test/integration"
EXTENSIONS = "k8s.io/apiextensions-apiserver/test/integration"
STORAGE = "k8s.io/apiserver/pkg/storage"
# The package of each suite, and how the names of its chosen tests go on after "Test".
SUITES = {
    "etcd": (KUBERNETES + "/etcd", ""),
    "extensions": (EXTENSIONS, ""),
    "conversion": (EXTENSIONS + "/conversion", ""),
    "lists": (KUBERNETES + "/apiserver", "List|APIListChunking|WatchCache|PatchConflicts|MaxResourceSize"),
    "watches": (KUBERNETES + "/apimachinery", "ReflectorWatchList"),
    "versions": (KUBERNETES + "/storageversion", "StorageVersionBootstrap"),
    "encryption": (KUBERNETES + "/controlplane/transformation", "KMSProvider$"),
    "correctness": (KUBERNETES + "/apiserver/storage", "Correctness$"),
    "store": (STORAGE + "/etcd3", ""),
    # The other tests of this package run on mocks.
    "cacher": (STORAGE + "/cacher", "Watch$|WatchResync|CacherListerWatcher|EmptyWatchEventCache|ConsistencyChecker"),
    "delegator": (STORAGE + "/cacher/delegator", ""),
}
# These tests store nothing, so they are not run.
WITHOUT_STORE = {
    "etcd": {"OverlappingBuiltInResources"},
    "extensions": {"ServerUp"},
    "store": {"AggregatedStorageErrorMessage", "BlockLogger", "EtcdHealthCheck", "GetReuseDurationSeconds",
              "NewStorageKeyReverseFunc", "ParseEvent", "StatsCache", "StatsCachePrefix", "_growSlice"},
    "delegator": {"ListInconsistentContinuation", "ListResourceVersionMatch", "TransformationFailure"},
}
# This subtest expects that a watch cache stays at the revision of the last consistent read while other keys are written.
# EagerWatchProgress exists to advance it, and the API allows that for a LIST at version 0. So the test runs twice: with
# the default settings and without this subtest, and completely with the gate off.
EXPECTS_A_LAGGING_CACHE = {("delegator", "TestLists"): "TestLists/./ConsistentList/Non-consistent_request_after"}
# This test assumes that an earlier one in its process has already learned that the server answers progress requests.
# By itself, it races with that check, and sometimes fails on both servers.
RUNS_AFTER = {("delegator", "TestMarkConsistent"): "TestCompactRevision"}
# kube-apiserver does not start without a default route. This one stays on the loopback device of the namespace.
WITH_ROUTE = 'ip address add 192.0.2.1/24 dev lo && ip route add default via 192.0.2.1 dev lo && exec "$@"'
TIMEOUT_SECONDS = 900
SWITCH = "switch"
# The two runs of that suite, and their functions in switch_test.go.
REHEARSALS = {
    "control": "TestControlPlaneSurvivesRollingRestartsOfEtcd",
    "switch": "TestControlPlaneSurvivesSwitchToEtchedAndBack",
}
# The share of the conformance tests that must pass in the control. Otherwise, a broken setup would excuse every failure.
CONTROL_PASSES_MIN = 0.9
# These flags match those of the part kube, so both share Go's cache.
COMPILE_TEST = ("test", "-c", "-vet=off", "-gcflags=all=-dwarf=false", "-ldflags=-s -w")
# With -test.v=test2json, a line of Go's test runner starts with ^V.
RESULT = re.compile(r"\x16\s*--- (PASS|FAIL|SKIP): (\S+) \(")


@dataclass(frozen=True)
class Test:
    """A test function of a suite."""

    suite: str
    name: str
    # A pattern for the subtests that are left out, and the feature gates of etched.
    skip: str = ""
    gates: str = ""

    def title(self) -> list[str]:
        """The words that tell this run from all others."""
        return [word for word in (self.suite, self.name, self.gates) if word]

    def log(self, kind: str) -> Path:
        """What the test and this kind of server have printed."""
        return BUILT / "logs" / f"{'-'.join(self.title())}-{kind}.log"


@dataclass(frozen=True)
class Result:
    """What a test did on one server: why it failed, if it did, and the outcome and name of each subtest."""

    failure: str
    subtests: set[tuple[str, str]]


def go(module: Path, *arguments: str | Path) -> str:
    """What a command of Go prints. The compiler is faster if it collects garbage less often."""
    # Kubernetes imports the new JSON library, whereas etcd's releases use the old one.
    experiment = "jsonv2" if module == MODULE else "nojsonv2"
    env = {"CGO_ENABLED": "0", "GOGC": "400", "GOMEMLIMIT": "2GiB", "GOEXPERIMENT": experiment}
    return subprocess.check_output(["go", *arguments], cwd=module, env=os.environ | env, text=True).strip()


@cache
def package_directory(package: str) -> Path:
    """Where the sources of a package are."""
    return Path(go(MODULE, "list", "-find", "-f", "{{.Dir}}", package))


def program(suite: str) -> Path:
    """The compiled suite. It has the name that Go would give it, because TestApplyScaleSubresource expects that."""
    return BUILT / f"{Path(SUITES[suite][0]).name}.test"


def runs_of(suite: str, name: str) -> list[Test]:
    """The runs of one test function."""
    if skip := EXPECTS_A_LAGGING_CACHE.get((suite, name)):
        return [Test(suite, name, skip=skip), Test(suite, name, gates="EagerWatchProgress=false")]
    return [Test(suite, name)]


def build(suite: str) -> list[Test]:
    """Compiles a suite, and lists its chosen tests."""
    package, pattern = SUITES[suite]
    go(MODULE, *COMPILE_TEST, "-o", program(suite), package)
    # With -test.list, the program would connect to etcd's usual port, outside the namespaces.
    sources = "".join(file.read_text(encoding="utf-8") for file in sorted(package_directory(package).glob("*_test.go")))
    names = re.findall(r"^func Test(\w+)\(\w+ \*testing\.T\)", sources, re.MULTILINE)
    omitted = WITHOUT_STORE.get(suite, set())
    return [test for name in names if re.match(pattern, name) and name not in omitted for test in runs_of(suite, "Test" + name)]


def copy_test_directory(test: Test, scratch: str) -> Path:
    """A copy of a test's folder. TestEtcdStoragePath also reads k8s.io/api, at its place in Kubernetes' repository."""
    api = Path(scratch, "staging", "src", "k8s.io", "api")
    api.parent.mkdir(parents=True)
    api.symlink_to(package_directory("k8s.io/api"))
    return shutil.copytree(package_directory(SUITES[test.suite][0]), Path(scratch, "test", "integration", test.suite))


def in_namespaces(scratch: str) -> list[str | Path]:
    """The start of a command that runs in namespaces of its own. All its processes end with it."""
    return [
        "setpriv", "--pdeathsig", "KILL",
        "unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]),
        "--net", "--pid", "--mount", "--fork", "--kill-child", "--mount-proc",
        sys.executable, HERE.parent / "common" / "inside.py", scratch,
        "sh", "-c", WITH_ROUTE, "sh",
    ]


def run(test: Test, kind: str, server: Path) -> Result:
    """Runs a test on one server."""
    functions = "|".join(filter(None, [RUNS_AFTER.get((test.suite, test.name)), test.name]))
    with tempfile.TemporaryDirectory() as scratch, test.log(kind).open("wb") as log:
        command: list[str | Path] = [
            *in_namespaces(scratch),
            "timeout", str(TIMEOUT_SECONDS + 60),
            sys.executable, HERE / "serve.py", server, scratch,
            program(test.suite), f"-test.run=^({functions})$", f"-test.skip={test.skip}",
            "-test.v=test2json", f"-test.timeout={TIMEOUT_SECONDS}s",
        ]
        env = {"PATH": os.environ["PATH"] + ":/usr/sbin", "TMPDIR": scratch, "GOGC": "400"}
        if test.gates:
            env["ETCHED_FEATURE_GATES"] = test.gates
        status = subprocess.run(command, cwd=copy_test_directory(test, scratch), env=env, check=False,
                                stdin=subprocess.DEVNULL, stdout=log, stderr=log).returncode
        used = Path(scratch, "used").exists()
    outcomes = set(RESULT.findall(test.log(kind).read_text(encoding="utf-8", errors="replace")))
    subtests = {(outcome, name) for outcome, name in outcomes if name.startswith(test.name + "/")}
    if status != 0 or ("PASS", test.name) not in outcomes:
        return Result(f"it has not passed (status {status})", subtests)
    return Result("" if used else "it has not used the server", subtests)


def compare(test: Test, servers: dict[str, Path]) -> Counter[str]:
    """Runs a test on both servers, prints the verdict, and counts."""
    results = {kind: run(test, kind, server) for kind, server in servers.items()}
    count: Counter[str] = Counter()
    problems = []
    common = results["etcd"].subtests & results["etched"].subtests
    for kind, result in results.items():
        count[f"{kind} {'failed' if result.failure else 'passed'}"] += 1
        count.update(f"{kind} {outcome}" for outcome, _ in result.subtests)
        if result.failure:
            problems.append(f"on {kind}, {result.failure}: {test.log(kind).relative_to(ROOT)}")
        problems += [f"only on {kind}: {outcome} {name}" for outcome, name in sorted(result.subtests - common)[:10]]
    count["failed" if problems else "passed"] += 1
    verdict = f"{'FAIL' if problems else 'ok  '} {' '.join(test.title())}"
    if test.skip:
        verdict += f" without {test.skip}"
    print("\n     ".join([verdict, *problems]) + "\n", end="", flush=True)
    return count


def build_switch() -> None:
    """Compiles the suite `switch`. The part kube-load needs the same control plane, so it builds that and etcd's tools."""
    subprocess.run([sys.executable, TESTS / "run", "--build", "kube-load"], check=True)
    go(MODULE, *COMPILE_TEST, "-o", BUILT / "e2e.test", "k8s.io/kubernetes/test/e2e")
    go(TESTS, "test", "-c", "-o", BUILT / "switch.test", "./long/kube-suites")


def rehearse(name: str, server: Path, only: str) -> tuple[int, dict[str, str]] | None:
    """Runs the control or the switch. Returns the number of selected tests and each test's state, or None if a step fails."""
    logs = BUILT / "logs" / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir()
    print(f"-- {name}: the logs are in {logs.relative_to(ROOT)}", flush=True)
    with tempfile.TemporaryDirectory() as scratch, (logs / "steps.log").open("wb") as log:
        env = {
            "PATH": os.environ["PATH"] + ":/usr/sbin", "TMPDIR": scratch, "HOME": scratch,
            "ETCHED_BIN": str(server), "ETCHEDUTL_BIN": str(server.with_name("etchedutl")),
            "ETCHED_SEED": os.environ.get("ETCHED_SEED", ""), "KUBECTL_BIN": str(BUILT.parent / "kube" / "kubectl"),
            "KUBE_E2E_BIN": str(BUILT / "e2e.test"), "KUBE_E2E_LOGS": str(logs), "KUBE_E2E_FOCUS": only,
        }
        command: list[str | Path] = [*in_namespaces(scratch), BUILT / "switch.test", f"-test.run=^{REHEARSALS[name]}$", "-test.v"]
        status = subprocess.run(command, cwd=scratch, env=env, check=False,
                                stdin=subprocess.DEVNULL, stdout=log, stderr=log).returncode
    if status != 0 or not (logs / "report.json").exists():
        print(f"FAIL {name} did not complete: {(logs / 'steps.log').relative_to(ROOT)}", flush=True)
        return None
    for line in (logs / "e2e.log").read_text(encoding="utf-8", errors="replace").splitlines():
        if re.match(r"Ran \d+ of |(SUCCESS|FAIL)! ", line):
            print(f"-- {name}: {line}", flush=True)
    report = json.loads((logs / "report.json").read_bytes())[0]
    states = {" ".join([*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"]]): spec["State"]
              for spec in report["SpecReports"] if spec["LeafNodeType"] == "It"}
    return report["PreRunStats"]["SpecsThatWillRun"], states


def compare_switch(server: Path, only: str, jobs: int) -> Counter[str]:
    """Runs the control and the switch, prints a verdict for each conformance test, and counts."""
    with ThreadPoolExecutor(jobs) as pool:
        control, switch = pool.map(lambda name: rehearse(name, server, only), ("control", "switch"))
    if not control or not switch:
        return Counter(failed=1)
    selected, expected = control
    for name, state in sorted(expected.items()):
        if state not in ("passed", "skipped", "pending"):
            print(f"-- not compared ({state} in the control): {name}")
    passing = sorted(name for name, state in expected.items() if state == "passed")
    if len(passing) < selected * CONTROL_PASSES_MIN:
        print(f"FAIL only {len(passing)} of {selected} tests pass in the control")
        return Counter(failed=1)
    _, states = switch
    count: Counter[str] = Counter()
    for name in passing:
        state = states.get(name, "not run")
        count["passed" if state == "passed" else "failed"] += 1
        print(f"ok   switch {name}" if state == "passed" else f"FAIL switch {name}: {state}")
    return count


def parse_args() -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=", ".join([*SUITES, SWITCH]))
    parser.add_argument("--server", type=Path, default=os.environ.get("ETCHED_BIN") or ROOT / "target" / "release" / "etched")
    parser.add_argument("--only", default="", help="a regular expression for the names of test functions or conformance tests")
    parser.add_argument("--jobs", type=int, default=1, help="tests at a time; some fail if their apiserver needs 10 s to start")
    parser.add_argument("--build", action="store_true", help="compile the suites and etcd, and run no test")
    options = parser.parse_args()
    if unknown := set(options.suites) - {*SUITES, SWITCH}:
        parser.error(f"no suite is called {', '.join(sorted(unknown))}")
    if not options.build and not os.access(options.server, os.X_OK):
        parser.error(f"{options.server} is not there; build it with `cargo build --release`")
    options.suites = options.suites or [*SUITES, *([] if options.only else [SWITCH])]
    return options


def main() -> None:
    """Prints a line for each test, the counts of each server, and the totals."""
    options = parse_args()
    (BUILT / "logs").mkdir(parents=True, exist_ok=True)
    servers = {"etched": options.server.resolve(), "etcd": BUILT / "etcd"}
    suites = [suite for suite in options.suites if suite != SWITCH]
    if suites:
        go(TESTS, "build", "-o", servers["etcd"], "go.etcd.io/etcd/server/v3")
    tests = [test for suite in suites for test in build(suite) if re.search(options.only, test.name)]
    if SWITCH in options.suites:
        build_switch()
    if options.build:
        return
    if not tests and SWITCH not in options.suites:
        sys.exit(f"no test matches {options.only}")
    with ThreadPoolExecutor(options.jobs) as pool:
        total = sum(pool.map(lambda test: compare(test, servers), tests), Counter[str]())
    for kind in servers if tests else ():
        test_counts = " ".join(f"{word}={total[f'{kind} {word}']}" for word in ("passed", "failed"))
        subtest_counts = " ".join(f"{word.lower()}={total[f'{kind} {word}']}" for word in ("PASS", "FAIL", "SKIP"))
        print(f"-- {kind}: tests {test_counts}; subtests {subtest_counts}")
    if SWITCH in options.suites:
        total.update(compare_switch(servers["etched"], options.only, options.jobs))
    print(f"{total['passed']} passed, {total['failed']} failed")
    sys.exit(min(1, total["failed"]))


if __name__ == "__main__":
    main()
