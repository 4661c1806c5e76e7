"""The wheel: `pip install` puts the programs beside the Python that asked for them. pytest gets the fixture `etched`.

A wheel is a zip file with a list of its files (https://packaging.python.org/en/latest/specifications/binary-distribution-format).
"""

import base64
import hashlib
import os
import time
import zipfile

from common import PROGRAMS, ROOT, Stage, commit_time, read, repository, version

METADATA = """\
Metadata-Version: 2.4
Name: etched
Version: {version}
Summary: a key-value server with the API of etcd
License-Expression: Apache-2.0
License-File: LICENSE
License-File: LICENSES-OF-LIBRARIES
Requires-Python: >=3.15
Classifier: Framework :: Pytest
{urls}
This package has the programs `etched`, a key-value server with the API of etcd, and `etchedutl`, its offline tool.
With it, pytest has the fixture `etched`, which runs a server for a test.
"""
# The Python package, and where pytest finds its fixture.
PACKAGE = "packaging/python/etched"
ENTRY_POINTS = "[pytest11]\netched = etched.pytest_plugin\n"
WHEEL = "Wheel-Version: 1.0\nGenerator: etched\nRoot-Is-Purelib: false\nTag: {tag}\n"


def write_wheel(stage: Stage, out: str) -> str:
    """Writes the wheel, and returns its path."""
    name = f"etched-{version()}"
    tag = f"py3-none-manylinux_{stage.glibc.replace('.', '_')}_{stage.platform.cpu}"
    info = f"{name}.dist-info"
    urls = f"Project-URL: Source, {repository()}\n" if repository() else ""
    files = {f"{name}.data/scripts/{program}": read(stage.path(program)) for program in PROGRAMS}
    modules = (name for name in sorted(os.listdir(os.path.join(ROOT, PACKAGE))) if name != "__pycache__")
    files |= {f"etched/{name}": read(f"{PACKAGE}/{name}") for name in modules}
    files |= {
        f"{info}/entry_points.txt": ENTRY_POINTS.encode(),
        f"{info}/METADATA": METADATA.format(version=version(), urls=urls).encode(),
        f"{info}/WHEEL": WHEEL.format(tag=tag).encode(),
        f"{info}/licenses/LICENSE": read("LICENSE"),
        f"{info}/licenses/LICENSES-OF-LIBRARIES": read(stage.path("LICENSES-OF-LIBRARIES")),
    }
    record = "".join(f"{path},{checksum(content)},{len(content)}\n" for path, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    path = os.path.join(out, f"{name}-{tag}.whl")
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as wheel:
        for inside, content in files.items():
            entry = zipfile.ZipInfo(inside, time.gmtime(commit_time())[:6])
            entry.external_attr = (0o100755 if "/scripts/" in inside else 0o100644) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return path


def checksum(content: bytes) -> str:
    """The checksum of a file, as RECORD has it."""
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest())
    return "sha256=" + digest.decode().rstrip("=")
