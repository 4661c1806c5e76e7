"""Checks the Go and Python files that unchecked.txt does not name: `cargo xtask test lint`.

    Go      gofmt, go vet
    Python  ruff; mypy for the files that are no tests

go vet and mypy also read the older files next to a new one. What they find in those is left out.
"""

import itertools
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TOOLS = ROOT / "target" / "compat" / "venv-lint"
# go vet would compile client-go for this module, which takes minutes. Only a benchmark builds it.
NOT_VETTED = ROOT / "compat-tests" / "kube" / "envtest"
# A line in which go vet names a place.
FINDING = re.compile(r"(?:\./)?([^\s:]+\.go):\d+")


def run(*command: str | Path, folder: Path = ROOT, **environment: str) -> tuple[bool, str]:
    """Whether a command has succeeded, and all that it has printed."""
    done = subprocess.run(command, cwd=folder, env=os.environ | environment, check=False, text=True,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return done.returncode == 0, done.stdout


def complaints(*command: str | Path, folder: Path = ROOT) -> str:
    """What a command prints if it fails."""
    has_succeeded, printed = run(*command, folder=folder)
    return "" if has_succeeded else printed or "it has failed"


def new_files(suffix: str) -> list[Path]:
    """The files to check, also those that are not committed yet."""
    command = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", f"*{suffix}")
    names = set(subprocess.run(command, cwd=ROOT, check=True, text=True, stdout=subprocess.PIPE).stdout.split("\0"))
    names -= set((HERE / "unchecked.txt").read_text().splitlines())
    return [ROOT / name for name in sorted(names) if (ROOT / name).is_file()]


def by_folder(files: list[Path]) -> Iterator[tuple[Path, list[Path]]]:
    """The files of each folder."""
    for folder, inside in itertools.groupby(sorted(files, key=lambda file: file.parent), lambda file: file.parent):
        yield folder, list(inside)


def vet(folder: Path, files: list[Path]) -> str:
    """What go vet finds in these files of one package, with the build tags that they ask for."""
    tags = {tag for file in files for tag in re.findall(r"^//go:build (\w+)$", file.read_text(), re.MULTILINE)}
    printed = complaints("go", "vet", f"-tags={','.join(sorted(tags - {'linux', 'darwin', 'unix'}))}", ".", folder=folder)
    older = {file.name for file in folder.glob("*.go")} - {file.name for file in files}

    def counts(line: str) -> bool:
        place = FINDING.match(line)
        return not line.startswith("#") and not (place and Path(place[1]).name in older)

    return "\n".join(filter(counts, printed.splitlines()))


def is_test(file: Path) -> bool:
    """Whether a Python file needs no types."""
    return file.name.startswith("test_") or file.name == "conftest.py" or "tests" in file.relative_to(ROOT).parts


def install_tools() -> None:
    """Makes the virtual environment with ruff and mypy."""
    if not (TOOLS / "bin" / "pip").exists():
        subprocess.run((sys.executable, "-m", "venv", TOOLS), check=True)
    pip = (str(TOOLS / "bin" / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    subprocess.run((*pip, "--requirement", HERE / "requirements.txt"), check=True)


def checks() -> Iterator[tuple[str, str]]:
    """The name of each check, and its complaints."""
    if go := new_files(".go"):
        yield "gofmt", run("gofmt", "-d", *go)[1]
    for folder, files in by_folder([file for file in go if file.parent != NOT_VETTED]):
        yield f"go vet {folder.relative_to(ROOT)}", vet(folder, files)
    if python := new_files(".py"):
        install_tools()
        yield "ruff", complaints(TOOLS / "bin" / "ruff", "check", "--no-cache", *python)
    mypy = (TOOLS / "bin" / "python", "-m", "mypy", f"--cache-dir={TOOLS / 'cache'}", "--disallow-untyped-defs",
            "--disallow-incomplete-defs", "--follow-imports=silent", "--ignore-missing-imports")
    for folder, files in by_folder([file for file in python if not is_test(file)]):
        yield f"mypy {folder.relative_to(ROOT)}", complaints(*mypy, *files, folder=folder)


def main() -> None:
    """Prints a line for each check, and the totals."""
    passed = failed = 0
    for name, found in checks():
        print(f"FAIL {name}\n{found}" if found else f"ok   {name}", flush=True)
        passed, failed = passed + (not found), failed + bool(found)
    print(f"{passed} passed, {failed} failed")
    sys.exit(min(1, failed))


if __name__ == "__main__":
    main()
