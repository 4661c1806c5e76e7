"""The mutants, as `cargo mutants` lists them, and its own way to try them."""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from typing import Literal

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
WORK = os.path.join(ROOT, "target", "mutants")
# In the order of their dependencies.
CRATES = ("storage", "mvcc", "lease", "wal", "consensus", "cluster", "apply", "member")
# Of `member`, only repair has mutants.
REPAIR = ("crates/member/src/repair/",)
VERSION = "27.1.0"
# The same inputs for each mutant. A failure needs no smaller example.
SAME_INPUTS = {"ETCHED_SEED": "1", "ETCHED_FUZZ_SECONDS": "0", "PROPTEST_RNG_SEED": "1", "PROPTEST_MAX_SHRINK_ITERS": "0",
               "PROPTEST_DISABLE_FAILURE_PERSISTENCE": "1", "RUST_BACKTRACE": "0", "CARGO_PROFILE_DEV_DEBUG": "false"}

Outcome = Literal["unviable", "killed", "survived"]


@dataclass(frozen=True)
class Mutant:
    """One change of the code."""

    crate: str
    # Its place among the mutants of the crate.
    number: int
    # The name by `cargo mutants`, and a name without line numbers, which stays the same after most changes of the file.
    name: str
    key: str
    file: str
    # Lines and columns, from 1.
    start: tuple[int, int]
    end: tuple[int, int]
    genre: str
    replacement: str


def cargo_mutants(*arguments: str) -> list[str]:
    """The command. The program is installed if it is not there yet."""
    folder = os.path.join(WORK, f"cargo-mutants-{VERSION}")
    program = os.path.join(folder, "bin", "cargo-mutants")
    if not os.path.exists(program):
        subprocess.run(["cargo", "install", "--quiet", "--debug", "--locked", "--root", folder, f"cargo-mutants@{VERSION}"],
                       check=True)
    return [program, "mutants", *arguments]


def list_mutants(crates: list[str]) -> list[Mutant]:
    """All mutants of the crates."""
    command = cargo_mutants("--list", "--json", *(f"--package=etched-{crate}" for crate in crates))
    mutants = []
    seen: Counter[str] = Counter()
    for listed in json.loads(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout):
        crate, file = listed["package"].removeprefix("etched-"), listed["file"]
        if crate == "member" and not file.startswith(REPAIR):
            continue
        key = f"{file.removeprefix('crates/').replace('/src/', '/', 1)}: {listed['name'].split(': ', 1)[1]}"
        seen.update((crate, key))
        key += f" ({seen[key]})" if seen[key] > 1 else ""
        start, end = ((listed["span"][side]["line"], listed["span"][side]["column"]) for side in ("start", "end"))
        mutants.append(Mutant(crate, seen[crate] - 1, listed["name"], key, file, start, end, listed["genre"],
                              listed["replacement"]))
    return mutants


def one_by_one(mutants: list[Mutant]) -> dict[str, Outcome]:
    """Lets `cargo mutants` compile each of these, and run the tests of its crate."""
    if not mutants:
        return {}
    packages = sorted({f"--package=etched-{mutant.crate}" for mutant in mutants})
    # The option `--re` does not leave out mutants that delete a field, so most of those are left out by their files.
    files_of = sorted({f"--file={mutant.file}" for mutant in mutants})
    names = [f"--re=^{re.sub(r'([][(){}.*+?^$|])', lambda found: chr(92) + found[1], mutant.name)}$" for mutant in mutants]
    command = cargo_mutants("--output", WORK, "--gitignore=true", "--cargo-test-arg=--tests", "--timeout=120", *packages,
                            *files_of, *names)
    subprocess.run(command, cwd=ROOT, env={**os.environ, **SAME_INPUTS}, check=False, stdout=subprocess.DEVNULL)
    files: dict[str, Outcome] = {"caught": "killed", "timeout": "killed", "missed": "survived", "unviable": "unviable"}
    by_name: dict[str, Outcome] = {}
    for name, outcome in files.items():
        with open(os.path.join(WORK, "mutants.out", f"{name}.txt"), encoding="utf-8") as file:
            by_name.update((line.rstrip("\n"), outcome) for line in file)
    if any(mutant.name not in by_name for mutant in mutants):
        sys.exit("mutants: cargo mutants has not tried all mutants, see target/mutants/mutants.out")
    return {mutant.key: by_name[mutant.name] for mutant in mutants}
