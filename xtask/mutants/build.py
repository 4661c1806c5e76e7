"""A copy of the repository with switches, and its test programs.

Many mutants do not compile. The compiler's errors show which ones, so they are taken out until the crate compiles. An
error between the variants of a site is caused by the switch, so the mutants of this site get none.
"""

import json
import os
import subprocess
import sys
from dataclasses import dataclass, field

from listing import CRATES, ROOT, SAME_INPUTS, WORK, Mutant
from switches import Switched, switchboard
from switches import with_switches as switched_text

COPY = os.path.join(WORK, "copy")
# The simulation tests the log and apply on a disk that fails.
PACKAGES = [f"--package=etched-{crate}" for crate in (*CRATES, "sim")]
# The tests of the other crates add little for these, so a run with only these crates does not build them.
OWN_TESTS = {"storage": ("store", "crash", "damage", "member"), "member": ("whole_members",)}
LINTS_OFF = b"#![allow(warnings, unconditional_panic, arithmetic_overflow)] "


@dataclass
class Built:
    """The result of the build."""

    switched: set[Mutant] = field(default_factory=set)
    unviable: set[Mutant] = field(default_factory=set)
    # Each test program, and the folder of its crate.
    programs: list[tuple[str, str]] = field(default_factory=list)


def read(path: str) -> bytes:
    """The bytes of a file."""
    with open(path, "rb") as file:
        return file.read()


def put(name: str, content: bytes) -> None:
    """Writes a file of the copy unless it is right already, because cargo looks at its time."""
    path = os.path.join(COPY, name)
    if not os.path.exists(path) or read(path) != content:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "wb") as file:
            file.write(content)


def cargo(*arguments: str) -> tuple[bool, list[dict]]:
    """Whether a command succeeds in the copy, and its messages."""
    environment = {**os.environ, **SAME_INPUTS, "CARGO_TARGET_DIR": os.path.join(WORK, "build")}
    done = subprocess.run(["cargo", *arguments, "--quiet", "--message-format=json"], cwd=COPY, env=environment,
                          check=False, capture_output=True, text=True)
    messages = [json.loads(line) for line in done.stdout.splitlines()]
    if done.returncode != 0 and not errors(messages):
        sys.exit(f"mutants: {done.stderr}")
    return done.returncode == 0, messages


def errors(messages: list[dict]) -> list[dict]:
    """The errors of the compiler."""
    said = [message["message"] for message in messages if message["reason"] == "compiler-message"]
    return [error for error in said if error["level"] == "error" and error["spans"]]


def write_crate(crate: str, mutants: list[Mutant], left_out: dict[str, str]) -> dict[str, Switched]:
    """Writes the files of a crate that have mutants, and its root."""
    root, texts = f"crates/{crate}/src/lib.rs", {}
    for name in {root} | {mutant.file for mutant in mutants}:
        own = [mutant for mutant in mutants if mutant.file == name and mutant.key not in left_out]
        texts[name] = switched_text(read(os.path.join(ROOT, name)), own)
        if name == root:
            put(name, LINTS_OFF + texts[name].text + switchboard(crate, len(mutants)))
        else:
            put(name, bytes(texts[name].text))
    return texts


def blame(error: dict, texts: dict[str, Switched]) -> dict[str, str]:
    """The mutants that cause an error, and what becomes of them."""
    span = next(span for span in error["spans"] if span["is_primary"])
    while span["expansion"] and span["file_name"] not in texts:
        span = span["expansion"]["span"]
    text = texts.get(span["file_name"], Switched())
    at = span["byte_start"] - (len(LINTS_OFF) if span["file_name"].endswith("/src/lib.rs") else 0)
    for variant, mutant in text.variants:
        if at in variant:
            return {mutant.key: "unviable"}
    # Inner sites come first.
    return next(({mutant.key: "no switch" for mutant in mutants} for site, mutants in text.sites if at in site), {})


def targets(crates: list[str]) -> list[str]:
    """The arguments of cargo that select the test programs for these crates."""
    if not set(crates) <= set(OWN_TESTS):
        return ["--tests", *PACKAGES]
    packages = [f"--package=etched-{crate}" for crate in (*crates, "sim")]
    return ["--lib", *packages, *(f"--test={name}" for crate in crates for name in OWN_TESTS[crate])]


def with_switches(mutants: list[Mutant], continues: bool) -> Built:
    """Builds the tests with as many switches as possible. A run that continues the last one knows what does not compile."""
    remembered, left_out = os.path.join(WORK, "left-out.json"), {}
    if continues and os.path.exists(remembered):
        left_out = json.loads(read(remembered))
    crates = [crate for crate in CRATES if any(mutant.crate == crate for mutant in mutants)]
    of_crate = {crate: [mutant for mutant in mutants if mutant.crate == crate] for crate in crates}
    texts = {name: text for crate in crates for name, text in write_crate(crate, of_crate[crate], left_out).items()}
    listed = subprocess.run(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, check=True,
                            stdout=subprocess.PIPE, text=True).stdout
    for name in listed.split("\0"):
        if name not in texts and os.path.isfile(os.path.join(ROOT, name)):
            put(name, read(os.path.join(ROOT, name)))
    while True:
        has_compiled, messages = cargo("test", "--no-run", *targets(crates))
        if has_compiled:
            break
        blamed = {key: fate for error in errors(messages) for key, fate in blame(error, texts).items()}
        if not blamed:
            sys.exit("".join(error["rendered"] for error in errors(messages)))
        left_out.update(blamed)
        print(f"{len(blamed)} more mutants are left out of the build", flush=True)
        with open(remembered, "w", encoding="utf-8") as file:
            json.dump(left_out, file, indent=0)
        texts = {name: text for crate in crates for name, text in write_crate(crate, of_crate[crate], left_out).items()}
    tests = [message for message in messages if message.get("executable") and message["profile"]["test"]]
    return Built({mutant for text in texts.values() for _, mutant in text.variants},
                 {mutant for mutant in mutants if left_out.get(mutant.key) == "unviable"},
                 [(test["executable"], os.path.dirname(test["manifest_path"])) for test in tests])
