"""Makes the files of a release page in target/dist: `cargo xtask dist`.

    programs ──> stage ──┬──> archive, deb, rpm, image, drop-in, wheel, for each processor
    Cargo.lock ──────────┴──> licences, bill of materials
                                all of them ──> SHA256SUMS

Without --programs it builds the programs first, which takes more than ten minutes for each processor. With --programs
it packs the programs of a folder, which may need a newer glibc than the packages promise: for tests only.
"""

import argparse
import functools
import hashlib
import itertools
import os
import shutil
import sys
import time

import check
import image
import materials
import packages
import wheel
from archive import write_archive
from common import PLATFORMS, ROOT, LeftOut, Stage, host_arch, version
from stage import build, check_programs, staged

FORMATS = {
    "archive": write_archive,
    "deb": packages.write_deb,
    "rpm": packages.write_rpm,
    "image": functools.partial(image.write_image, "image"),
    "drop-in": functools.partial(image.write_image, "drop-in"),
    "wheel": wheel.write_wheel,
}


def arguments() -> argparse.Namespace:
    """The arguments, checked."""
    parser = argparse.ArgumentParser(prog="cargo xtask dist", description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("formats", nargs="*", metavar="FORMAT", help=f"{', '.join(FORMATS)}; all by default")
    parser.add_argument("--arch", action="append", choices=PLATFORMS, help="both by default")
    parser.add_argument("--programs", metavar="DIR", help="pack etched and etchedutl of this folder")
    parser.add_argument("--check", action="store_true", help="install what was made in empty systems, and use it")
    options = parser.parse_args()
    unknown = set(options.formats) - set(FORMATS)
    if unknown:
        parser.error(f"no format is called {', '.join(sorted(unknown))}")
    here = host_arch()
    # The programs of this machine come first, because they print the manual pages.
    options.arch = sorted(set(options.arch or ([here] if options.programs else PLATFORMS)), key=lambda arch: arch != here)
    if options.arch[0] != here:
        parser.error(f"the programs for {here} print the manual pages for all processors: add --arch {here}")
    return options


def write_sums(folder: str) -> None:
    """Writes SHA256SUMS, for `sha256sum --check`."""
    names = sorted(name for name in os.listdir(folder) if name != "SHA256SUMS")
    with open(os.path.join(folder, "SHA256SUMS"), "w", encoding="utf-8") as sums:
        for name in names:
            with open(os.path.join(folder, name), "rb") as file:
                sums.write(f"{hashlib.sha256(file.read()).hexdigest()}  {name}\n")


def main() -> None:
    """Makes what the arguments ask for."""
    options = arguments()
    if options.programs:
        for arch in options.arch:
            check_programs(options.programs, PLATFORMS[arch])
    else:
        build([PLATFORMS[arch] for arch in options.arch])
    out = os.path.join(ROOT, "target", "dist", version())
    shutil.rmtree(out, ignore_errors=True)
    os.makedirs(out)
    made: list[tuple[Stage, str, str]] = []
    skipped = 0
    for arch, name in itertools.product(options.arch, options.formats or FORMATS):
        began = time.monotonic()
        try:
            stage = staged(PLATFORMS[arch], options.programs)
            path = FORMATS[name](stage, out)
        except LeftOut as reason:
            print(f"SKIP {name} for {arch}: {reason}", flush=True)
            skipped += 1
            continue
        made.append((stage, name, path))
        size = os.path.getsize(path) / 1e6
        print(f"{os.path.relpath(path, ROOT)}: {size:.1f} MB, {time.monotonic() - began:.1f} s", flush=True)
    materials.write_bill(out)
    write_sums(out)
    if options.check:
        sys.exit(min(1, check.run_all(made, skipped)))
    sys.exit(min(1, skipped))


if __name__ == "__main__":
    main()
