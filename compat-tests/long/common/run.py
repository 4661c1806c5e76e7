#!/usr/bin/env python3
"""Runs etcd's own black-box suite, go.etcd.io/etcd/tests/v3/common, on etched.

    run.py [--server PATH | --oracle] [--tls KIND] [--members N | --mixed] [--proxy] [--all] [--jobs N]
           [--only REGEX] [--short] [--record] [--build] [-v]

The suite is compiled from the Go module beside this file (nothing of it is copied) and finds its
three programs by name in one folder: `etcd` is the server under test, `etcdctl` and `etcdutl` are
etcd's own. `--oracle` runs real etcd as the server, which is how the lists are checked.

It uses fixed ports, so every test function gets a network, pid and mount namespace of its own
(inside.py) and a working folder shaped as it expects: <x>/tests/common beside <x>/tests/fixtures.

  cases.txt  every case of the suite with its outcome on real etcd (`--oracle --all --record`)
  skip.txt   cases that cannot be run, with the reason

As it is, the suite has clusters of one member and, with TLS and for what needs more, of three. These options
put other clusters in their place:

  --tls KIND   TLS for clients and members, by given certificates (TLS) or by generated ones (AutoTLS), and
               one member where the suite has several kinds of clusters
  --members N  every cluster has N members
  --mixed      the suite's own clusters of members of two versions, three in each: `etcd` is the server under
               test and "the last version" is real etcd of the same one

  --proxy      each member has a gRPC proxy of the same program before it, and all clients use the proxies

Where tests name their clusters, the first two run each once; shaped/ makes them. What is expected is cases.txt
with other names.

A case is a leaf of the test tree. Each case of cases.txt is reported once: passed, failed or
skipped. One that neither ran nor stands in skip.txt has failed, and so has one that the suite skips
on our server but not on etcd: nothing vanishes silently.
"""

import argparse
import concurrent.futures
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from fnmatch import translate

HERE = os.path.dirname(os.path.realpath(__file__))
TESTS = os.path.dirname(os.path.dirname(HERE))
ROOT = os.path.dirname(TESTS)
SUITE = "go.etcd.io/etcd/tests/v3/common"
TLS_KINDS = ("TLS", "AutoTLS")
# How the suite calls its clusters: one member, three with TLS, three of two versions.
ALONE, SECURE = "NoTLS", ("PeerTLS_and_ClientTLS", "PeerAutoTLS_and_ClientAutoTLS")
MIXTURES = ("MinorityLastVersion", "QuorumLastVersion")
# Names of clusters stand at these depths of a case's path.
DEPTHS = (1, 2, 3)
# Not run over TLS: TestAuthority chooses TLS itself, and in the others clients log in, which the suite's own
# client (e2e.NewEtcdctl) does without TLS, so that they fail on etcd as well.
NOT_OVER_TLS = re.compile(r"^Test(Auth(?!Enable$|JWTOnly$)|\w+With(Root|User)Auth$)")
# They choose TLS themselves; they count members or choose ports, for three members, and fail on etcd too with more.
OF_OWN_TLS = re.compile(r"^TestAuthority$")
OF_THREE = re.compile(r"^Test(AuthMemberAdd|EndpointHashKV|KVGetNoQuorum)$")
# They begin first, since the whole run takes at least as long as its longest test.
LONGEST = ("TestMemberAdd", "TestMemberRemove", "TestVerifyHashKVAfterCompact")
# With --short, only these tests also run on the cluster with generated certificates.
KEEP_AUTO_TLS = ("TestKVPut", "TestMemberList", "TestWaitLeader_MemberStop", "TestWatch")
TEST_TIMEOUT_SECONDS = 240
STALL_SECONDS = 45
RESULT = re.compile(r"^\s*--- (PASS|FAIL|SKIP): (.+) \(([0-9.]+)s\)$")


class SkipRule:
    """One line of skip.txt: `<pattern> <reason>`; the pattern is a glob per path element."""

    def __init__(self, line):
        self.pattern, self.reason = line.split(None, 1)
        self.elements = [re.compile(translate(e)) for e in self.pattern.split("/")]
        self.used = False

    def covers(self, case):
        """Whether `case` is what the pattern names or lies below it."""
        names = case.split("/")
        return len(names) >= len(self.elements) and all(
            element.match(name) for element, name in zip(self.elements, names)
        )

    def go_regex(self):
        """The same pattern for `-test.skip`, where elements are matched one by one."""
        globs = ["^" + re.escape(e).replace(r"\*", ".*") + "$" for e in self.pattern.split("/")]
        return "/".join(globs)


def read_lines(name):
    with open(os.path.join(HERE, name), encoding="utf-8") as file:
        return [line.strip() for line in file if line.strip() and not line.startswith("#")]


class Shape:
    """The clusters that take the place of the suite's own; none do when nothing is asked for."""

    def __init__(self, tls, members, mixed, proxy):
        self.tls, self.mixed, self.proxy = tls, mixed, proxy
        self.members = members
        # Whether the suite is built with our choice of clusters.
        self.own = bool(tls or members)
        self.environment = {"SUITE_TLS": tls or "", "SUITE_MEMBERS": str(members or "")}
        words = [tls, f"{members}-members" if members else None, "mixed" if mixed else None,
                 "proxy" if proxy else None]
        self.name = "-".join(filter(None, words))

    def new_names(self):
        """Names of clusters in cases.txt, with those in their place."""
        if self.mixed:
            return {ALONE: (), SECURE[0]: MIXTURES, SECURE[1]: ()}
        if not self.own:
            return {}
        kept = SECURE[0] if (self.members or 1) > 1 else ALONE
        return {name: (self.tls or ALONE,) if name == kept else () for name in (ALONE, *SECURE)}

    def expected(self, cases):
        """Cases and their outcome on etcd as they are to be with these clusters."""
        new, result = self.new_names(), {}
        for case, outcome in cases.items():
            names = case.split("/")
            named = next((name for name in names if name in new), None)
            if self.mixed and named is None:
                continue
            for other in new[named] if named else (named,):
                result["/".join(other if name == named else name for name in names)] = outcome
        return result

    def leaves_out(self, test):
        """Tests that these clusters cannot be given."""
        return any((self.tls and NOT_OVER_TLS.match(test), self.own and OF_OWN_TLS.match(test),
                    self.members and OF_THREE.match(test)))

    def skip(self):
        """Further clusters of a test that is run, as `-test.skip` wants them."""
        names = (ALONE, *SECURE) if self.mixed else ()
        return [".*/" * depth + f"^{name}$" for depth in DEPTHS for name in names]


def read_cases(tests, shape):
    """The cases of these test functions with their outcome on etcd."""
    cases = shape.expected(dict(reversed(line.split(" ", 1)) for line in read_lines("cases.txt")))
    return {case: outcome for case, outcome in cases.items() if case.split("/")[0] in tests}


def suite_folder():
    """The folder of etcd's module of tests. It is fetched if Go does not have it yet."""
    fetched = subprocess.run(["go", "mod", "download", "-json", "go.etcd.io/etcd/tests/v3"],
                             cwd=HERE, check=True, stdout=subprocess.PIPE, text=True).stdout
    return json.loads(fetched)["Dir"]


def without_etcd_variables():
    """The environment without the variables of etcd's programs. A warning about one would confuse the suite."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "ETCDCTL_"))}


def isolated(scratch, command):
    """The command line that runs `command` in its own network, pid and mount namespaces."""
    return [
        "setpriv", "--pdeathsig", "KILL",  # a run does not outlive this process
        "unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]),
        "--net", "--pid", "--mount", "--fork", "--kill-child", "--mount-proc",
        sys.executable, os.path.join(HERE, "inside.py"), scratch, *command,
    ]


def build(out, own_clusters, proxy):
    """Compiles the suite through the Go module here, and the programs it calls through the one of
    compat-tests, into `out`."""
    os.makedirs(out, exist_ok=True)
    listed = suite_folder()
    # The suite itself can put proxies before its members.
    tags, kind = ("e2e cluster_proxy", "-proxy") if proxy else ("e2e", "")
    module, package, suite = HERE, SUITE, os.path.join(out, f"common{kind}.test")
    if own_clusters:
        module, package = shaped(os.path.join(listed, "common"), os.path.join(out, "shaped")), "."
        suite = os.path.join(out, f"common-shaped{kind}.test")
    subprocess.run(["go", "test", "-c", "-tags", tags, "-o", suite, package], cwd=module, check=True)
    for name, package in (
        ("etcd", "go.etcd.io/etcd/server/v3"),
        ("etcdctl", "go.etcd.io/etcd/etcdctl/v3"),
        ("etcdutl", "go.etcd.io/etcd/etcdutl/v3"),
    ):
        subprocess.run(["go", "build", "-o", os.path.join(out, name), package],
                       cwd=TESTS, check=True)
    return suite, os.path.join(listed, "fixtures")


def shaped(suite, folder):
    """A copy of the suite's package, in a module of its own, with our choice of clusters instead of its own: a
    file in Go's module cache cannot be replaced for one build."""
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(suite, folder, copy_function=shutil.copyfile)
    os.chmod(folder, 0o755)
    for name in ("go.mod", "go.sum", "shaped/e2e_test.go"):
        shutil.copyfile(os.path.join(HERE, name), os.path.join(folder, os.path.basename(name)))
    return folder


class Bench:
    """Where one run's tests find their programs and leave their logs."""

    def __init__(self, built, server, logs, shape):
        self.suite, self.fixtures = build(built, shape.own, shape.proxy)
        # The suite starts etcdctl for each call. With a larger heap, it ends before its first garbage collection.
        self.environment = {**without_etcd_variables(), **shape.environment, "GOGC": "400"}
        self.members = shape.members or 3
        self.logs = os.path.join(logs, shape.name)
        os.makedirs(self.logs, exist_ok=True)
        self.bin = tempfile.mkdtemp(prefix="etched-suite-bin-")
        programs = {name: os.path.join(built, name) for name in ("etcd", "etcdctl", "etcdutl")}
        if shape.mixed:
            programs["etcd-last-release"] = programs["etcd"]
        programs["etcd"] = server or programs["etcd"]
        for name, program in programs.items():
            os.symlink(program, os.path.join(self.bin, name))

    def tests(self):
        listed = subprocess.run([self.suite, "-test.list", "."], check=True, capture_output=True,
                                text=True, cwd=self._workplace(self.bin), env=self.environment)
        return [line for line in listed.stdout.split() if line.startswith("Test")]

    def _workplace(self, scratch):
        """The folder the suite wants to stand in; it finds its fixtures beside it."""
        common = os.path.join(scratch, "tests", "common")
        os.makedirs(common, exist_ok=True)
        fixtures = os.path.join(scratch, "tests", "fixtures")
        if not os.path.lexists(fixtures):
            os.symlink(self.fixtures, fixtures)
        return common

    def run(self, test, skip):
        """Runs one test function; returns {case: (outcome, seconds)}.

        The suite waits without a limit for what `etcdctl` prints. Now and then, on real etcd too,
        an etcdctl that ended well is never heard: its last words are lost on the pseudo terminal.
        Only then, with no client left that could wait for the server, the test is run again."""
        results = self.attempt(test, skip)
        if results is None:
            print(f"again {test}: its etcdctl ended, but the suite lost what it printed", flush=True)
            results = self.attempt(test, skip)
        return results or {test: ("FAIL", STALL_SECONDS)}

    def attempt(self, test, skip):
        """One run in namespaces of its own; None when the suite waits for a client that is gone."""
        scratch = tempfile.mkdtemp(prefix="etched-suite-")
        command = isolated(scratch, [
            self.suite, "-bin-dir", self.bin, "-test.run", f"^{test}$", "-test.v=test2json",
            f"-test.timeout={TEST_TIMEOUT_SECONDS}s",
        ])
        if skip:
            command += ["-test.skip", "|".join(skip)]
        log_path = os.path.join(self.logs, test + ".log")
        began = time.monotonic()
        with open(log_path, "wb") as log:
            child = subprocess.Popen(command, cwd=self._workplace(scratch), stdout=log,
                                     stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL,
                                     env={**self.environment, "TMPDIR": scratch})
            status, lost = self._wait(child, scratch, log_path)
        shutil.rmtree(scratch, ignore_errors=True)
        if lost:
            return None
        results = parse(log_path)
        if status != 0 and not any(outcome == "FAIL" for outcome, _ in results.values()):
            results[test] = ("FAIL", time.monotonic() - began)  # a crash or a time-out
        return results

    def _wait(self, child, scratch, log_path):
        """Waits for a run; its status, and whether it stood still with no client left."""
        deadline = time.monotonic() + TEST_TIMEOUT_SECONDS + 20
        while True:
            try:
                return child.wait(5), False
            except subprocess.TimeoutExpired:
                quiet = time.time() - os.stat(log_path).st_mtime
                lost = quiet > STALL_SECONDS and not clients_in(scratch)
                if lost or time.monotonic() > deadline:
                    child.send_signal(signal.SIGKILL)  # --kill-child takes the namespace along
                    return child.wait(), lost

    def close(self):
        shutil.rmtree(self.bin, ignore_errors=True)


def clients_in(scratch):
    """Processes of etcdctl that work in a run's folder."""
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{pid}/comm", encoding="ascii") as comm:
                is_client = comm.read().strip() == "etcdctl"
            if is_client and os.readlink(f"/proc/{pid}/cwd").startswith(scratch):
                found.append(pid)
        except OSError:
            continue  # the process has ended
    return found


def parse(log_path):
    """Leaves of the test tree, and inner nodes that failed without a failed child."""
    outcomes = {}
    with open(log_path, encoding="utf-8", errors="replace") as log:
        for line in log:
            # test2json form: a line of the test runner starts with ^V, whatever came before it
            match = RESULT.match(line.rsplit("\x16", 1)[-1].rstrip("\r\n"))
            if match:
                outcomes[match[2]] = (match[1], float(match[3]))
    parents = {name.rsplit("/", 1)[0] for name in outcomes if "/" in name}
    parents |= {p.rsplit("/", i)[0] for p in parents for i in range(1, p.count("/") + 1)}
    failed = [name for name, (outcome, _) in outcomes.items() if outcome == "FAIL"]
    return {
        name: result for name, result in outcomes.items()
        if name not in parents
        or (result[0] == "FAIL" and not any(f.startswith(name + "/") for f in failed))
    }


def excerpt(log_path, lines=20):
    """The part of a log worth printing: what the tests say, without what they narrate."""
    with open(log_path, encoding="utf-8", errors="replace") as log:
        said = [line.rstrip()[:400] for line in log if line.strip()
                and not re.match(r"\s*(logger\.go|testing\.go|\x16?=== |\x16?--- (PASS|SKIP)|.*not supported by RangeStream)", line)]
    crash = next((i for i, line in enumerate(said) if line.startswith("panic: ")), None)
    return said[crash:crash + lines] if crash is not None else said[-lines:]


def options():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--server", default=os.environ.get("ETCHED_BIN")
                        or os.path.join(ROOT, "target", "release", "etched"))
    parser.add_argument("--oracle", action="store_true", help="run real etcd as the server")
    parser.add_argument("--tls", choices=TLS_KINDS, help="everything over TLS")
    parser.add_argument("--members", type=int, help="of every cluster")
    parser.add_argument("--mixed", action="store_true", help="members of real etcd in every cluster")
    parser.add_argument("--proxy", action="store_true", help="clients use gRPC proxies")
    parser.add_argument("--all", action="store_true", help="do not apply skip.txt")
    parser.add_argument("--short", action="store_true", help="few tests run again with generated certificates")
    parser.add_argument("--record", action="store_true", help="write cases.txt from this run")
    parser.add_argument("--jobs", type=int, default=4, help="tests at a time; they mostly wait")
    parser.add_argument("--only", default=".", help="regular expression over test functions")
    parser.add_argument("-v", "--verbose", action="store_true", help="also print skipped cases")
    parser.add_argument("--build", action="store_true", help="compile the suite, and run no test")
    parser.add_argument("--built", default=os.path.join(ROOT, "target", "compat", "etcd"))
    parser.add_argument("--logs", default=os.path.join(ROOT, "target", "compat", "suite-logs"))
    return parser.parse_args()


def plan(tests, cases, rules):
    """Which test functions run at all, and which cases skip.txt leaves out."""
    waiting = {}
    for case in cases:
        rule = next((rule for rule in rules if rule.covers(case)), None)
        if rule:
            rule.used = True
            waiting[case] = rule
    below = {test: [] for test in tests}
    for case in cases:
        below[case.split("/")[0]].append(case)
    idle = {test for test in tests if below[test] and all(c in waiting for c in below[test])}
    return [test for test in tests if test not in idle], waiting


def repetitions(cases: dict[str, str]) -> list[SkipRule]:
    """The rules of --short. Each case that they leave out also runs with certificates from files."""
    patterns = set()
    for case in cases:
        names = case.split("/")
        twin = cases.get(case.replace(SECURE[1], SECURE[0]))
        if SECURE[1] in names and names[0] not in KEEP_AUTO_TLS and twin == cases[case]:
            patterns.add(names[0] + "/*" * (names.index(SECURE[1]) - 1) + "/" + SECURE[1])
    return [SkipRule(f"{pattern} --short leaves them to `cargo xtask test all`") for pattern in sorted(patterns)]


def for_shape(shape, tests, cases):
    """What can be run on these clusters, and how many cases that leaves out."""
    left = {case: outcome for case, outcome in cases.items() if not shape.leaves_out(case.split("/")[0])}
    names = {case.split("/")[0] for case in left}
    return [test for test in tests if test in names], left, len(cases) - len(left)


def execute(bench, tests, skip, jobs):
    """Runs the tests, `jobs` at a time, and prints each case as it is known."""
    outcomes = {}
    with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
        ordered = sorted(tests, key=lambda test: test not in LONGEST)
        running = {pool.submit(bench.run, test, skip): test for test in ordered}
        for done in concurrent.futures.as_completed(running):
            results = done.result()
            outcomes.update(results)
            for case, (outcome, spent) in results.items():
                if outcome != "SKIP":
                    print(f"{outcome.lower():4}  {case}  ({spent:.2f} s)", flush=True)
            if any(outcome == "FAIL" for outcome, _ in results.values()):
                log = os.path.join(bench.logs, running[done] + ".log")
                print("\n".join("      | " + line for line in excerpt(log)))
                print(f"      log: {os.path.relpath(log, ROOT)}", flush=True)
    return outcomes


def missing(outcomes, expected, waiting):
    """Cases that etcd passes and that were not tried here, unless something above them failed."""
    for case, on_etcd in expected.items():
        outcome = outcomes.get(case, ("NONE", 0))[0]
        below_failure = any(case.startswith(name + "/") for name, (outcome, _) in outcomes.items()
                            if outcome == "FAIL")
        if case in waiting or below_failure or outcome in ("PASS", "FAIL"):
            continue
        if outcome == "NONE" or on_etcd == "pass":
            yield case, "neither run nor in skip.txt" if outcome == "NONE" else "skipped by the suite"


def report(outcomes, expected, waiting, left_out, verbose):
    """Prints what is missing and the closing line; true when nothing failed."""
    if left_out:
        print(f"{left_out:4} cases cannot be given these clusters: they choose their own, or their client has no TLS")
    lost = dict(missing(outcomes, expected, waiting))
    for case, why in lost.items():
        print(f"fail  {case}: {why}")
    if verbose:
        for case, rule in waiting.items():
            print(f"skip  {case}: {rule.reason}")
    reasons = {}
    for rule in waiting.values():
        reasons[rule.reason] = reasons.get(rule.reason, 0) + 1
    for reason, count in sorted(reasons.items()):
        print(f"{count:4} cases cannot be run: {reason}")
    count = {o: sum(1 for outcome, _ in outcomes.values() if outcome == o)
             for o in ("PASS", "FAIL")}
    failed = count["FAIL"] + len(lost)
    own = sum(1 for case, (outcome, _) in outcomes.items() if outcome == "SKIP" and case not in lost)
    print(f"{own:4} cases are skipped by the suite itself, on etcd too")
    print(f"suite: {count['PASS']} passed, {failed} failed, {own + len(waiting) + left_out} skipped")
    return failed == 0


def main():
    opts = options()
    shape = Shape(opts.tls, opts.members, opts.mixed, opts.proxy)
    if shape.name and opts.record:
        sys.exit("cases.txt is recorded on the suite's own clusters")
    if opts.mixed and shape.own:
        sys.exit("--mixed goes with neither --tls nor --members")
    if opts.build:
        build(opts.built, shape.own, shape.proxy)
        return
    if not opts.oracle and not os.access(opts.server, os.X_OK):
        sys.exit(f"{opts.server} is not there; build it with `cargo build --release`")
    server = None if opts.oracle else os.path.realpath(opts.server)
    bench = Bench(opts.built, server, opts.logs, shape)
    try:
        tests, left_out = [test for test in bench.tests() if re.search(opts.only, test)], 0
        cases = {} if opts.record else read_cases(tests, shape)
        if shape.name:
            tests, cases, left_out = for_shape(shape, tests, cases)
        rules = [] if opts.all else [SkipRule(line) for line in read_lines("skip.txt")]
        if opts.short:
            rules += repetitions(cases)
        chosen, waiting = plan(tests, cases, rules)
        skip = [rule.go_regex() for rule in rules] + shape.skip()
        outcomes = execute(bench, chosen, skip, opts.jobs)
    finally:
        bench.close()
    if opts.record:
        with open(os.path.join(HERE, "cases.txt"), "w", encoding="utf-8") as file:
            file.writelines(f"{outcomes[case][0].lower()} {case}\n" for case in sorted(outcomes))
    whole = opts.only == "." and not shape.name
    stale = [rule.pattern for rule in rules if not rule.used and whole]
    for pattern in stale:
        print(f"fail  skip.txt: {pattern} covers no case")
    sys.exit(0 if report(outcomes, cases, waiting, left_out, opts.verbose) and not stale else 1)


if __name__ == "__main__":
    main()
