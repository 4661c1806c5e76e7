"""The archive: one folder with the programs, and all that a manual installation needs."""

import gzip
import os

from common import PROGRAMS, Stage, Tar, read, version

# Files of the repository, and what they are called in the archive.
FILES = {
    "LICENSE": "LICENSE",
    "packaging/backup/etched-backup.service": "etched-backup.service",
    "packaging/etched.env": "etched.env",
    "packaging/etched.service": "etched.service",
    "packaging/local-cluster": "local-cluster",
}


def write_archive(stage: Stage, out: str) -> str:
    """Writes the archive, and returns its path."""
    name, tar = f"etched-{version()}-linux-{stage.platform.arch}", Tar()
    for program in PROGRAMS:
        tar.file(f"{name}/{program}", read(stage.path(program)), 0o755)
    for source, to in FILES.items():
        tar.file(f"{name}/{to}", read(source), 0o755 if to == "local-cluster" else 0o644)
    tar.file(f"{name}/LICENSES-OF-LIBRARIES", read(stage.path("LICENSES-OF-LIBRARIES")))
    for folder in ("completions", "man"):
        for file in sorted(os.listdir(stage.path(folder))):
            tar.file(f"{name}/{folder}/{file}", read(stage.path(f"{folder}/{file}")))
    path = os.path.join(out, f"{name}.tar.gz")
    with open(path, "wb") as archive:
        archive.write(gzip.compress(tar.finish(), compresslevel=6, mtime=0))
    return path
