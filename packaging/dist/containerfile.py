"""The files of both images, as folders: `python3 packaging/dist/containerfile.py ARCH PROGRAMS OUT`.

packaging/Containerfile runs this program, and copies `OUT/TARGET` into an empty image. So its images have the same files
as those of `cargo xtask dist`. `compare` checks this, and also the settings that the Containerfile repeats.
"""

import filecmp
import io
import json
import os
import shutil
import subprocess
import sys
from typing import Any

from common import PLATFORMS, PROGRAMS, Stage, fail, read
from image import layers_of
from layouts import LAYOUTS, Layout
from materials import licences
from stage import check_programs, needed_glibc, write
from systems import unpack_image

# Where the Containerfile has the folders.
ROOTS = "/images"


def write_root(layout: Layout, stage: Stage, root: str) -> None:
    """Writes the files of an image into a new folder. Only root can give them their owners."""
    os.makedirs(root)
    for layer in layers_of(layout, stage):
        subprocess.run(("tar", "--extract", "--numeric-owner", f"--directory={root}"), input=layer, check=True)


def declared(target: str) -> dict[str, Any]:
    """The settings of a stage of the Containerfile, as `config` of an OCI image has them."""
    text = read("packaging/Containerfile").decode().replace("\\\n", " ")
    _, found, rest = text.partition(f"\nFROM scratch AS {target}\n")
    assert found, f"the Containerfile has no stage {target} that begins with an empty image"
    config: dict[str, Any] = {}
    for line in io.StringIO(rest.partition("\nFROM ")[0]):
        match line.split():
            case ["USER", user]:
                config["User"] = user
            case ["WORKDIR", folder]:
                config["WorkingDir"] = folder
            case ["ENV", *variables]:
                config["Env"] = variables
            case ["EXPOSE", *ports]:
                config["ExposedPorts"] = {f"{port}/tcp": {} for port in ports}
            case ["CMD", *words]:
                config["Cmd"] = json.loads(" ".join(words))
            case ["COPY", *words]:
                assert words == ["--from=build", f"{ROOTS}/{target}/", "/"], f"{target} gets other files: {line}"
            case words:
                assert not words or words[0] == "#", f"{target} has a line that the other image lacks: {line}"
    return config


def listing(root: str) -> dict[str, tuple[int, int, int]]:
    """Kind, mode and owners of all that is below a folder."""
    paths = (os.path.join(folder, name) for folder, folders, files in os.walk(root) for name in folders + files)
    stats = {os.path.relpath(path, root): os.lstat(path) for path in paths}
    return {path: (stat.st_mode, stat.st_uid, stat.st_gid) for path, stat in stats.items()}


def compare(name: str, stage: Stage, path: str, folder: str) -> None:
    """Fails unless the Containerfile has the same files and settings as the image in the file `path`."""
    layout = LAYOUTS[name]
    ours, theirs = os.path.join(folder, "of-dist"), os.path.join(folder, "of-containerfile")
    config = unpack_image(path, ours)
    del config["Labels"]
    assert declared(layout.target) == config, f"the Containerfile has {declared(layout.target)}, the image {config}"
    write_root(layout, stage, theirs)
    files = listing(ours)
    assert listing(theirs) == files, f"these differ: {sorted(listing(theirs).items() ^ files.items())}"
    for file in files:
        first, second = os.path.join(ours, file), os.path.join(theirs, file)
        assert not os.path.isfile(first) or filecmp.cmp(first, second, shallow=False), f"{file} differs"
    assert b"BEGIN CERTIFICATE" in read(f"{ours}/etc/ssl/certs/ca-certificates.crt"), "the image trusts no CA"
    for file, _ in layout.programs.values():
        assert not os.path.islink(f"{ours}/usr/local/bin/{file}"), f"{file} is only a link"


def main() -> None:
    """Writes the folders."""
    if len(sys.argv) != 4 or sys.argv[1] not in PLATFORMS:
        fail(f"usage: containerfile.py {'|'.join(PLATFORMS)} PROGRAMS OUT")
    platform, programs, out = PLATFORMS[sys.argv[1]], sys.argv[2], os.path.realpath(sys.argv[3])
    check_programs(programs, platform)
    folder = os.path.join(out, "stage")
    os.makedirs(folder)
    for program in PROGRAMS:
        shutil.copy(os.path.join(programs, program), folder)
    stage = Stage(platform, folder, needed_glibc(os.path.join(folder, PROGRAMS[0])))
    write(stage.path("LICENSES-OF-LIBRARIES"), licences(platform))
    for layout in LAYOUTS.values():
        write_root(layout, stage, os.path.join(out, layout.target))


if __name__ == "__main__":
    main()
