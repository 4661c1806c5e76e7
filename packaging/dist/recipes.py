"""How other projects start etcd's image: command, variables, user and volume. `replay.py` runs them.

Each recipe is for one member. Host names and addresses of the original are replaced by those of the test.
"""

import re
from dataclasses import dataclass

from common import read

# The name that the member has in the network of the test.
HOST = "etcd-0.store.default.svc.cluster.local"


@dataclass(frozen=True)
class Recipe:
    """The way in which one project runs the image."""

    project: str
    # Empty for the command of the image.
    command: str
    # The folder that outlives the container. Without a mount, it is a folder that the server makes in the container.
    volume: str
    is_mounted: bool = True
    # Who owns a new volume. Docker and drivers for block devices give it to root.
    owner: int = 0
    variables: str = ""
    # Replaces the user of the image.
    user: str = ""
    # With TLS, the folder with ca.crt, and with a certificate and a key for each of `server` and `peer`.
    keys: str = ""


def tls_flags(folder: str) -> str:
    """The flags for TLS with client certificates, towards clients and towards members."""
    return " ".join(
        f"--{side}client-cert-auth=true --{side}trusted-ca-file={folder}/ca.crt "
        f"--{side}cert-file={folder}/{name}.crt --{side}key-file={folder}/{name}.key"
        for side, name in (("", "server"), ("peer-", "peer"))
    )


def as_variables(flags: str) -> str:
    """The same settings as ETCD_ variables."""
    pairs = (flag.removeprefix("--").split("=", 1) for flag in flags.split())
    return " ".join(f"ETCD_{name.upper().replace('-', '_')}={value}" for name, value in pairs)


def urls(scheme: str) -> str:
    """The flags of a member that listens on all addresses, and that others know by its name."""
    return (
        f"--name=etcd-0 --listen-client-urls={scheme}://0.0.0.0:2379 --listen-peer-urls={scheme}://0.0.0.0:2380 "
        f"--advertise-client-urls={scheme}://{HOST}:2379 --initial-advertise-peer-urls={scheme}://{HOST}:2380"
    )


def kubeadm_command() -> str:
    """The command in kubeadm's manifest."""
    flags = re.findall(r"^    - (--.+)$", read("packaging/kubeadm-etcd.yaml").decode(), re.MULTILINE)
    return " ".join(["etcd", *flags]).replace("10.0.0.5", "127.0.0.2")


OPEN = "--advertise-client-urls http://0.0.0.0:2379 --listen-client-urls http://0.0.0.0:2379"
SECURE_CLUSTER = f"{urls('https')} --initial-cluster=etcd-0=https://{HOST}:2380 --initial-cluster-state=new"

RECIPES = (
    Recipe("the command of the image", "", "/var/lib/etcd"),
    Recipe("a relative --data-dir", "etcd --data-dir=data.etcd", "/var/lib/etcd"),
    Recipe(
        "Milvus, compose file",
        "etcd -advertise-client-urls=http://127.0.0.1:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir /etcd",
        "/etcd",
        variables="ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000 "
        "ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_SNAPSHOT_COUNT=50000",
    ),
    Recipe(
        "etcd-operator",
        f"/usr/local/bin/etcd {urls('http')}",
        "/var/lib/etcd",
        variables=f"ETCD_DATA_DIR=/var/lib/etcd ETCD_INITIAL_CLUSTER=etcd-0=http://{HOST}:2380 ETCD_INITIAL_CLUSTER_STATE=new",
    ),
    Recipe(
        "kamaji-etcd",
        f"etcd --data-dir=/var/run/etcd {SECURE_CLUSTER} {tls_flags('/etc/etcd/pki')} --initial-cluster-token=kamaji "
        "--listen-metrics-urls=http://0.0.0.0:2381 --auto-compaction-mode=periodic --auto-compaction-retention=5m "
        "--snapshot-count=10000 --quota-backend-bytes=8589934592",
        "/var/run/etcd",
        keys="/etc/etcd/pki",
    ),
    Recipe(
        "kwokctl",
        f"etcd --name=node0 --auto-compaction-retention=1 --quota-backend-bytes=8589934592 --data-dir=/etcd-data {OPEN} "
        "--initial-advertise-peer-urls=http://0.0.0.0:2380 --listen-peer-urls=http://0.0.0.0:2380 "
        "--initial-cluster=node0=http://0.0.0.0:2380",
        "/etcd-data",
        is_mounted=False,
    ),
    Recipe("Testcontainers, WithDataDir", f"etcd --name=default {OPEN} --data-dir=/data.etcd", "/data.etcd", is_mounted=False),
    Recipe(
        "jetcd's launcher",
        f"etcd --name etcd0 {OPEN} --data-dir /data.etcd",
        "/data.etcd",
        owner=1000,
        variables="ETCD_LOG_LEVEL=info ETCD_LOGGER=zap",
    ),
    Recipe("kubeadm", kubeadm_command(), "/var/lib/etcd", keys="/etc/kubernetes/pki/etcd"),
    Recipe(
        "kubespray, with Docker",
        "/usr/local/bin/etcd",
        "/var/lib/etcd",
        variables=as_variables(
            f"--data-dir=/var/lib/etcd {SECURE_CLUSTER} {tls_flags('/etc/ssl/etcd/ssl')} --initial-cluster-token=k8s_etcd "
            "--metrics=basic --proxy=off --auto-compaction-retention=8 --max-snapshots=5 --max-wals=5 "
            "--experimental-initial-corrupt-check=True --experimental-watch-progress-notify-interval=5s"
        ),
        keys="/etc/ssl/etcd/ssl",
    ),
    Recipe(
        "Talos",
        f"/usr/local/bin/etcd --data-dir=/var/lib/etcd {SECURE_CLUSTER} {tls_flags('/system/secrets/etcd')} "
        "--auto-tls=false --peer-auto-tls=false --listen-client-http-urls=https://0.0.0.0:2383 --tls-min-version=TLS1.3 "
        "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true --watch-progress-notify-interval=5s",
        "/var/lib/etcd",
        owner=60,
        user="60:60",
        keys="/system/secrets/etcd",
    ),
)
