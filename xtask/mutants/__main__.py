"""Checks that the tests notice small changes of the code: `cargo xtask mutants`.

    cargo mutants --list ──> one build with a switch for each mutant ──> the tests that reach a mutant, the fastest first
                        └──> mutants that cannot have a switch ────────> cargo mutants

`cargo mutants` alone compiles a crate again for each mutant, and then runs all its tests. That needs many hours on two
cores. This program fails if a mutant survives that explained.txt does not name, or if a line there names no survivor.
"""

import argparse
import fnmatch
import json
import os
import sys
from collections import Counter

import build
import trial
from listing import CRATES, WORK, Mutant, Outcome, list_mutants, one_by_one

RESULTS = os.path.join(WORK, "results.json")
EXPLAINED = os.path.join(os.path.dirname(os.path.realpath(__file__)), "explained.txt")


def arguments() -> argparse.Namespace:
    """The arguments, checked."""
    parser = argparse.ArgumentParser(prog="cargo xtask mutants", description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("crates", nargs="*", metavar="CRATE", help=f"{', '.join(CRATES)}; all by default")
    parser.add_argument("--survivors", action="store_true",
                        help="continue the last run with new and unexplained mutants; right only if just tests have changed")
    parser.add_argument("--switched", action="store_true", help="try only the mutants that need no build of their own")
    parser.add_argument("--seconds", type=float, default=10, help="time of the tests for one mutant; 10 by default")
    parser.add_argument("--tests", default="", metavar="PATTERN", help="run only the tests that match, such as ^storage::")
    options = parser.parse_args()
    unknown = set(options.crates) - set(CRATES)
    if unknown:
        parser.error(f"there are no mutants of {', '.join(sorted(unknown))}")
    options.crates = options.crates or list(CRATES)
    return options


def explained() -> list[str]:
    """The patterns of explained.txt. Each line has a pattern, ` # ` and the reason."""
    with open(EXPLAINED, encoding="utf-8") as file:
        lines = [line.strip() for line in file if line.strip() and not line.startswith("#")]
    for line in lines:
        if " # " not in line:
            sys.exit(f"mutants: explained.txt gives no reason for {line}")
    return [line.partition(" # ")[0] for line in lines]


def fits(mutant: Mutant, pattern: str) -> bool:
    """Whether a pattern names a mutant. Only `...` is special in it: it stands for any text."""
    literal = "".join(f"[{letter}]" if letter in "*?[" else letter for letter in pattern)
    return fnmatch.fnmatchcase(mutant.key, literal.replace("...", "*"))


def is_left(mutant: Mutant, results: dict[str, Outcome], patterns: list[str]) -> bool:
    """Whether a mutant has survived, and no pattern names it."""
    return results[mutant.key] == "survived" and not any(fits(mutant, pattern) for pattern in patterns)


def report(mutants: list[Mutant], results: dict[str, Outcome], crates: list[str]) -> bool:
    """Prints what needs work, and a table. Returns whether nothing does."""
    patterns = [pattern for pattern in explained() if pattern.partition("/")[0] in crates]
    survivors = [mutant for mutant in mutants if results[mutant.key] == "survived"]
    left = [mutant for mutant in survivors if is_left(mutant, results, patterns)]
    unused = [pattern for pattern in patterns if not any(fits(mutant, pattern) for mutant in survivors)]
    for mutant in left:
        print(f"SURVIVED {mutant.key} @ line {mutant.start[0]}")
    for pattern in unused:
        print(f"NO SURVIVOR {pattern}")
    print("| crate | mutants | do not compile | killed by a test | explained | left |\n| --- |" + " --: |" * 5)
    for crate in crates:
        count = Counter(results[mutant.key] for mutant in mutants if mutant.crate == crate)
        rest = sum(mutant.crate == crate for mutant in left)
        cells = (count.total(), count["unviable"], count["killed"], count["survived"] - rest, rest)
        print(f"| `{crate}` | {' | '.join(f'{cell:,}' for cell in cells)} |")
    return not left and not unused


def main() -> None:
    """Tries the mutants."""
    options = arguments()
    results: dict[str, Outcome] = {}
    if options.survivors and os.path.exists(RESULTS):
        with open(RESULTS, encoding="utf-8") as file:
            results = json.load(file)
    mutants = list_mutants(options.crates)
    built = build.with_switches(mutants, options.survivors)
    results.update((mutant.key, "unviable") for mutant in built.unviable)
    patterns = explained()
    wanted = [mutant for mutant in mutants if mutant.key not in results or is_left(mutant, results, patterns)]
    try:
        switched = [mutant for mutant in wanted if mutant in built.switched]
        for mutant, outcome in trial.try_all(switched, built.programs, options.tests, options.seconds):
            results[mutant.key] = outcome
        if not options.switched:
            results.update(one_by_one([mutant for mutant in wanted if mutant not in built.switched]))
    finally:
        with open(RESULTS, "w", encoding="utf-8") as file:
            json.dump(results, file, indent=0)
    sys.exit(0 if report([mutant for mutant in mutants if mutant.key in results], results, options.crates) else 1)


if __name__ == "__main__":
    main()
