"""Files for another processor: they are unpacked, and their programs run in QEMU's emulator for single programs.

The image brings its own C library. The programs of the other files get the one of CentOS 7. No package manager and no
systemd runs here: the scripts and the unit are the same for all processors.
"""

import glob
import os
import time

from common import PROGRAMS, Stage, need, output, run
from layouts import LAYOUTS
from systems import Installation, system_for, unpack_image

# Each command writes the content of the file $0 into the working directory.
UNPACK = {
    "archive": 'tar -xzf "$0"',
    "deb": 'dpkg-deb --extract "$0" .',
    "rpm": 'rpm2archive - < "$0" | tar -xz',
    "wheel": 'python3 -m zipfile --extract "$0" .',
}


def emulated(stage: Stage, name: str, path: str, folder: str) -> Installation:
    """The programs of a file in the format `name`."""
    emulator = f"qemu-{stage.platform.cpu}"
    need(emulator)
    root, data, began = os.path.join(folder, "root"), os.path.join(folder, "data"), time.monotonic()
    os.mkdir(root)
    if name in LAYOUTS:
        unpack_image(path, root)
        libraries = root
    else:
        if name == "rpm":
            need("rpm2archive")
        run("sh", "-c", UNPACK[name], path, cwd=root)
        libraries = system_for("archive", stage)
    command = (emulator, "-L", libraries)
    server, tool = (find_program(root, program) for program in PROGRAMS)
    assert "version" in output(*command, tool, "version"), "etchedutl does not say its version"
    return Installation(
        data=data,
        began=began,
        command=(*command, server, f"--data-dir={data}"),
        client=(*command, find_program(root, "etcdctl")) if name in LAYOUTS else (),
    )


def find_program(root: str, name: str) -> str:
    """The path of a program below a folder. Scripts for completion have the same name, and a zip file has no modes."""
    found = glob.glob(f"{root}/**/{name}", recursive=True)
    path = max(filter(os.path.isfile, found), key=os.path.getsize)
    os.chmod(path, 0o755)
    return path
