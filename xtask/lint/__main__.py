"""Checks the Go and Python files that unchecked.txt does not list: `cargo xtask test lint`.

    Go      gofmt, go vet
    Python  ruff; mypy for the files other than tests

go vet and mypy also read the exempt files next to a checked one. Their findings in those files are ignored.
"""

import itertools
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TOOLS = ROOT / "target" / "compat" / "venv-lint"
# go vet would compile client-go for this module, which takes minutes. Only a benchmark builds it.
NOT_VETTED = ROOT / "compat-tests" / "kube" / "envtest"
# go vet also analyses every dependency, and is faster if it collects garbage less often.
ENVIRONMENT = os.environ | {"GOGC": "400", "GOMEMLIMIT": "2GiB"}
# A line of go vet output that starts with a source location.
FINDING = re.compile(r"(?:\./)?([^\s:]+\.go):\d+")


def run(*command: str | Path, directory: Path = ROOT) -> tuple[bool, str]:
    """Returns whether a command succeeded, and its output."""
    result = subprocess.run(command, cwd=directory, env=ENVIRONMENT, check=False, text=True,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return result.returncode == 0, result.stdout


def failure_output(*command: str | Path, directory: Path = ROOT) -> str:
    """Returns a command's output if it fails, and otherwise an empty string."""
    succeeded, output = run(*command, directory=directory)
    return "" if succeeded else output or "the command failed without output"


def files_to_check(suffix: str) -> list[Path]:
    """Returns the files to check, including uncommitted ones."""
    command = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", f"*{suffix}")
    names = set(subprocess.run(command, cwd=ROOT, check=True, text=True, stdout=subprocess.PIPE).stdout.split("\0"))
    names -= set((HERE / "unchecked.txt").read_text().splitlines())
    return [ROOT / name for name in sorted(names) if (ROOT / name).is_file()]


def by_directory(files: list[Path]) -> Iterator[tuple[Path, list[Path]]]:
    """Groups files by directory."""
    for directory, group in itertools.groupby(sorted(files, key=lambda file: file.parent), lambda file: file.parent):
        yield directory, list(group)


def vet(directory: Path, files: list[Path]) -> str:
    """Runs go vet on files of one package, with the build tags that they require."""
    tags = {tag for file in files for tag in re.findall(r"^//go:build (\w+)$", file.read_text(), re.MULTILINE)}
    output = failure_output("go", "vet", f"-tags={','.join(sorted(tags - {'linux', 'darwin', 'unix'}))}", ".", directory=directory)
    exempt = {file.name for file in directory.glob("*.go")} - {file.name for file in files}

    def is_relevant(line: str) -> bool:
        location = FINDING.match(line)
        return not line.startswith("#") and not (location and Path(location[1]).name in exempt)

    return "\n".join(filter(is_relevant, output.splitlines()))


def is_test(file: Path) -> bool:
    """Whether a Python file is a test, which needs no type annotations."""
    return file.name.startswith("test_") or file.name == "conftest.py" or "tests" in file.relative_to(ROOT).parts


def install_tools() -> None:
    """Creates the virtual environment with ruff and mypy."""
    if not (TOOLS / "bin" / "pip").exists():
        subprocess.run((sys.executable, "-m", "venv", TOOLS), check=True)
    pip = (str(TOOLS / "bin" / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    subprocess.run((*pip, "--requirement", HERE / "requirements.txt"), check=True)


def go_checks() -> Iterator[tuple[str, str]]:
    """Yields the name of each check of Go files, and its errors."""
    if go := files_to_check(".go"):
        yield "gofmt", run("gofmt", "-d", *go)[1]
    for directory, files in by_directory([file for file in go if file.parent != NOT_VETTED]):
        yield f"go vet {directory.relative_to(ROOT)}", vet(directory, files)


def python_checks() -> Iterator[tuple[str, str]]:
    """Yields the name of each check of Python files, and its errors."""
    if python := files_to_check(".py"):
        install_tools()
        yield "ruff", failure_output(TOOLS / "bin" / "ruff", "check", "--no-cache", *python)
    mypy = (TOOLS / "bin" / "python", "-m", "mypy", f"--cache-dir={TOOLS / 'cache'}", "--disallow-untyped-defs",
            "--disallow-incomplete-defs", "--follow-imports=silent", "--ignore-missing-imports")
    for directory, files in by_directory([file for file in python if not is_test(file)]):
        yield f"mypy {directory.relative_to(ROOT)}", failure_output(*mypy, *files, directory=directory)


def checks() -> Iterator[tuple[str, str]]:
    """Yields the results of all checks. Those of Python use one core, so they run beside those of Go."""
    with ThreadPoolExecutor() as pool:
        python = pool.submit(lambda: list(python_checks()))
        yield from go_checks()
        yield from python.result()


def main() -> None:
    """Prints a line for each check, and the totals."""
    passed = failed = 0
    for name, errors in checks():
        print(f"FAIL {name}\n{errors}" if errors else f"ok   {name}", flush=True)
        passed, failed = passed + (not errors), failed + bool(errors)
    print(f"{passed} passed, {failed} failed")
    sys.exit(min(1, failed))


if __name__ == "__main__":
    main()
