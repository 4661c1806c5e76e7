"""Installs the wheel of `cargo xtask dist wheel` in a new virtual environment, and runs tests that use its fixture.

With `--source`, it installs this folder instead, as on macOS. Then ETCHED_BIN or the PATH must have the program.
"""

import glob
import os
import re
import subprocess
import sys
import tempfile

HERE = os.path.dirname(os.path.realpath(__file__))
WHEELS = os.path.join(HERE, "..", "..", "target", "dist", "*", "etched-*.whl")


def main() -> None:
    """Ends with the status of the tests; its last line says how many passed."""
    # The folder may have wheels for several processors.
    package = [HERE] if sys.argv[1:] == ["--source"] else [
        "--no-index", "--find-links", os.path.dirname(max(glob.glob(WHEELS), key=os.path.getmtime)), "etched"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run((sys.executable, "-m", "venv", folder), check=True)
        python = os.path.join(folder, "bin", "python")
        pip = (python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        subprocess.run((*pip, "pytest==9.2.0"), check=True)
        subprocess.run((*pip, *package), check=True)
        pytest = (python, "-B", "-m", "pytest", "-p", "no:cacheprovider", "-q", os.path.join(HERE, "tests"))
        tests = subprocess.run(pytest, check=False, text=True, stdout=subprocess.PIPE)
    print(tests.stdout)
    counts = {word: number for number, word in re.findall(r"(\d+) (passed|failed|skipped)", tests.stdout)}
    print(", ".join(f"{counts.get(word, 0)} {word}" for word in ("passed", "failed", "skipped")))
    sys.exit(tests.returncode)


if __name__ == "__main__":
    main()
