"""Runs tests with one mutant switched on.

First each test runs once without a mutant. That shows how long it takes, and which mutants it reaches. A mutant is killed
if one of these tests fails, or takes many times as long as before. Of a long test only the beginning runs: such a test
tries many random cases, and the first ones kill most mutants.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from listing import SAME_INPUTS, WORK, Mutant, Outcome

# A mutant that allocates without end fails at this size.
MEMORY_KIB = 4 << 20
# Processor time after which a long test is ended.
SECONDS_MAX = 2
# Each seed of these tests reaches other code, and counts as a test of its own.
SEEDS = {"api::simulated_operator_actions_lose_no_data": 28}
# Root would not reach the code for files that refuse writes.
WITH_PERMISSIONS = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-dac_override"] if os.geteuid() == 0 else []


@dataclass(frozen=True)
class Test:
    """One test."""

    program: str
    folder: str
    # A seed may follow, after a space.
    name: str


@dataclass(frozen=True)
class Baseline:
    """What a test does without a mutant."""

    seconds: float
    reached: list[str]
    is_long: bool = False


def run(test: Test, seconds: float, **environment: str) -> tuple[int, float]:
    """Runs a test with at most this much processor time. Returns its wait status, and the time that it has used."""
    name, _, seed = test.name.partition(" ")
    limits = f'ulimit -v {MEMORY_KIB}; ulimit -c 0; ulimit -St {int(seconds)}; exec "$0" --exact "$1"'
    with tempfile.TemporaryDirectory() as folder, subprocess.Popen(
            [*WITH_PERMISSIONS, "sh", "-c", limits, test.program, name], cwd=test.folder, start_new_session=True,
            env={**os.environ, **SAME_INPUTS, **environment, "ETCHED_SEED": seed or "1", "ETCHED_SHRINK": "0",
                 "TMPDIR": folder},
            stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        # For a test that waits for ever. Other programs may make a test slow, so this limit is much higher.
        timer = threading.Timer(15 + 5 * seconds, os.killpg, (process.pid, signal.SIGKILL))
        timer.start()
        _, status, used = os.wait4(process.pid, 0)
        timer.cancel()
        process.returncode = status
    spent = used.ru_utime + used.ru_stime
    # The simulation of the API runs its seed in a child process, whose end by the limit looks like a failure.
    return signal.SIGXCPU if status != 0 and spent >= int(seconds) else status, spent


def was_ended(status: int) -> bool:
    """Whether a test was ended because its time was over."""
    return os.WIFSIGNALED(status) and os.WTERMSIG(status) in (signal.SIGXCPU, signal.SIGKILL)


def baseline(test: Test) -> Baseline:
    """Runs a test without a mutant."""
    with tempfile.NamedTemporaryFile("r") as reached:
        status, seconds = run(test, SECONDS_MAX, MUTANTS_REACHED=reached.name)
        if status != 0 and not was_ended(status):
            sys.exit(f"mutants: {test.name} fails without a mutant")
        return Baseline(seconds, reached.read().split(), is_long=status != 0)


def baselines(program: str, folder: str, chosen: str, pool: ThreadPoolExecutor) -> dict[Test, Baseline]:
    """Those of the chosen tests of a program. They are remembered until the program changes."""
    remembered, known = os.path.join(WORK, "baselines", f"{os.path.basename(program)}.json"), {}
    if os.path.exists(remembered) and os.path.getmtime(remembered) > os.path.getmtime(program):
        with open(remembered, encoding="utf-8") as file:
            known = json.load(file)
    listed = subprocess.run([program, "--list"], check=True, stdout=subprocess.PIPE, text=True).stdout
    names = [line.removesuffix(": test") for line in listed.splitlines() if line.endswith(": test")]
    names += [f"{name} {seed}" for name in names for seed in range(2, SEEDS.get(name, 1) + 1)]
    names = [name for name in names if re.search(chosen, f"{os.path.basename(folder)}::{name}")]
    new = [Test(program, folder, name) for name in names if name not in known]
    known.update((test.name, vars(usual)) for test, usual in zip(new, pool.map(baseline, new), strict=True))
    os.makedirs(os.path.dirname(remembered), exist_ok=True)
    with open(remembered, "w", encoding="utf-8") as file:
        json.dump(known, file)
    return {Test(program, folder, name): Baseline(**known[name]) for name in names}


def try_one(mutant: Mutant, tests: list[tuple[Baseline, Test]], seconds: float, kills: Counter[Test]) -> Outcome:
    """Runs the tests that reach a mutant for so many seconds. `kills` counts the mutants of its file that each has killed."""

    def rank(one: tuple[Baseline, Test]) -> tuple[bool, float]:
        return os.path.basename(one[1].folder) != mutant.crate, one[0].seconds / (1 + kills[one[1]])

    for usual, test in sorted(tests, key=rank):
        if usual.seconds > seconds:
            continue
        seconds -= usual.seconds
        limit = SECONDS_MAX if usual.is_long else 2 + 4 * usual.seconds
        # A test that fails by chance, or on a busy machine, is unlikely to do so twice.
        statuses = (run(test, limit, MUTANT=f"{mutant.crate}:{mutant.number}")[0] for _ in range(2))
        if all(status != 0 and not (usual.is_long and was_ended(status)) for status in statuses):
            kills[test] += 1
            return "killed"
    return "survived"


def try_all(mutants: list[Mutant], programs: list[tuple[str, str]], chosen: str,
            seconds: float) -> Iterator[tuple[Mutant, Outcome]]:
    """Tries mutants on all processors, with the tests that match the pattern `chosen`."""
    kills: dict[str, Counter[Test]] = defaultdict(Counter)
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        reaching: dict[str, list[tuple[Baseline, Test]]] = defaultdict(list)
        for program, folder in programs:
            for test, usual in baselines(program, folder, chosen, pool).items():
                for name in set(usual.reached):
                    reaching[name].append((usual, test))
        outcomes = pool.map(lambda one: try_one(one, reaching[f"{one.crate}:{one.number}"], seconds, kills[one.file]), mutants)
        for done, (mutant, outcome) in enumerate(zip(mutants, outcomes, strict=True), start=1):
            if done % 100 == 0:
                print(f"{done} of {len(mutants)} mutants", flush=True)
            yield mutant, outcome
    finally:
        pool.shutdown(cancel_futures=True)
