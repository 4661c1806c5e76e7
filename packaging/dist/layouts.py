"""What the two container images have of their own: user, folders, names of the programs, and tags.

    image    runs without root, and has defaults for a first start
    drop-in  is laid out as etcd's image, so that it replaces that one by its name alone

packaging/Containerfile repeats `config`, because a Containerfile cannot read it. `containerfile.py` compares both.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from common import fail, read, version

# The user of the image without root, and the folder for the data in both images.
USER = 65532
DATA = "var/lib/etcd"
PORTS: dict[str, dict[str, str]] = {"2379/tcp": {}, "2380/tcp": {}}


@dataclass(frozen=True)
class Layout:
    """One of the images."""

    # Its stage in the Containerfile.
    target: str
    # The part `config` of an OCI image, without labels.
    config: dict[str, Any]
    # For each program, the name of its file and the name of a link to that file.
    programs: dict[str, tuple[str, str]]
    # Empty folders, each with its mode and its owner.
    folders: dict[str, tuple[int, int]]
    # Its names, each with a tag.
    references: Callable[[], list[str]]


def etcd_version() -> str:
    """The release of etcd that the server reports."""
    source = "crates/state/cluster/src/version.rs"
    found = re.search(r'ETCD_VERSION: &str = "(.+?)"', read(source).decode())
    return found[1] if found else fail(f"{source} does not define ETCD_VERSION")


def drop_in_references() -> list[str]:
    """kubeadm and operators read etcd's version from the tag. The first tag also changes with each release of etched."""
    etcd = etcd_version()
    return [f"localhost/etched/etcd:{tag}" for tag in (f"{etcd}-{version()}", etcd, f"v{etcd}")]


LAYOUTS = {
    "image": Layout(
        target="nonroot",
        config={
            "User": f"{USER}:{USER}",
            # Arguments and ETCD_ variables replace these defaults. Other containers and the machine itself must reach
            # the server. Instead of localhost, it would announce the address of the container, which is of no use outside.
            "Env": [
                "PATH=/usr/local/bin",
                "ETCHED_DEFAULT_ALLOW_NONE_AUTHENTICATION=no",
                f"ETCHED_DEFAULT_DATA_DIR=/{DATA}",
                "ETCHED_DEFAULT_LISTEN_CLIENT_URLS=http://0.0.0.0:2379",
                "ETCHED_DEFAULT_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379",
            ],
            "Cmd": ["etched"],
            "ExposedPorts": PORTS,
        },
        programs={"etched": ("etched", "etcd"), "etchedutl": ("etchedutl", "etcdutl")},
        folders={DATA: (0o700, USER)},
        references=lambda: [f"etched:{version()}"],
    ),
    "drop-in": Layout(
        target="drop-in",
        config={
            "User": "0",
            # No defaults for the server: with another data directory than etcd's, it would miss the data that etcd left.
            "Env": [
                "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
                "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt",
            ],
            "WorkingDir": f"/{DATA}/",
            "Cmd": ["/usr/local/bin/etcd"],
            "ExposedPorts": PORTS,
        },
        # Installers copy etcd's programs out of the image, and would get only the link.
        programs={"etched": ("etcd", "etched"), "etchedutl": ("etcdutl", "etchedutl")},
        folders={DATA: (0o755, 0), "var/etcd": (0o755, 0)},
        references=drop_in_references,
    ),
}
