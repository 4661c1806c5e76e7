"""A disk of the guest with a file system, and the server that has its data there."""

import base64
import mmap
from pathlib import Path

from client import Client, Ledger
from common import RUN, expect, wait_for
from guest import GUEST, Guest

KINDS = ("ext4", "xfs", "btrfs")
DISK_MIB = 1024
SECTOR, BLOCK = 512, 4096
# The file systems write nothing by themselves during a check, so only the server's syncs keep its data.
OPTIONS = {"ext4": "commit=3600", "xfs": "defaults", "btrfs": "commit=3600"}
SETUP = """modprobe -a xfs btrfs dm-mod
    echo 0 >/proc/sys/vm/dirty_writeback_centisecs
    echo 360000 >/proc/sys/fs/xfs/xfssyncd_centisecs
    mkdir /run/freeze /run/{ext4,xfs,btrfs}
    cat /opt/etched >/dev/null"""
DMSETUP = "DM_DISABLE_UDEV=1 dmsetup"


def empty_disk(kind: str) -> Path:
    """Makes the file of a disk anew."""
    image = RUN / f"{kind}.img"
    with image.open("wb") as file:
        file.truncate(DISK_MIB << 20)
    return image


class Volume:
    """It is mounted through the device mapper, which can make sectors fail."""

    def __init__(self, guest: Guest, kind: str, mib: int) -> None:
        self.guest, self.kind, self.ledger = guest, kind, Ledger()
        self.port = 3000 + KINDS.index(kind)
        self.peer_url = f"http://{GUEST}:{self.port + 100}"
        self.member = f"/run/{kind}/data/member"
        self._device = f"/dev/vd{'cde'[KINDS.index(kind)]}"
        self._sectors = (mib << 20) // SECTOR
        self._image = empty_disk(kind)
        self._is_formatted = False
        self._pid = ""

    def client(self) -> Client:
        """A new connection to the server."""
        return Client(self.port)

    def mount(self) -> None:
        """Mounts the file system, which is made at the first time."""
        kind = self.kind
        self.guest.sh(f"""{DMSETUP} create {kind} --table '0 {self._sectors} linear {self._device} 0'
            {'' if self._is_formatted else f'mkfs.{kind} -q /dev/mapper/{kind}'}
            mount -t {kind} -o {OPTIONS[kind]} /dev/mapper/{kind} /run/{kind}""")
        self._is_formatted = True

    def start(self, *flags: str) -> None:
        """Starts the server, and waits until it serves."""
        url = f"http://{GUEST}:{self.port}"
        self._pid = self.guest.sh(
            f"LD_PRELOAD=/opt/freeze.so /opt/etched --name=guest --data-dir=/run/{self.kind}/data --listen-client-urls={url} "
            f"--advertise-client-urls={url} --listen-peer-urls={self.peer_url} --initial-advertise-peer-urls={self.peer_url} "
            f"{' '.join(flags)} >/run/{self.kind}.log 2>&1 & echo $!")
        wait_for(f"the server on {self.kind}", lambda: self.client().is_serving() or self._state() in "ZX", 0.5)
        expect(self.client().is_serving(), f"the server on {self.kind} has exited")

    def stop(self) -> None:
        """Stops the server in the orderly way."""
        self.guest.sh(f"kill {self._pid}")
        wait_for(f"the exit of the server on {self.kind}", lambda: self._state() in "ZX", 0.5)

    def is_frozen(self) -> bool:
        """Whether inside/freeze.c has stopped the server."""
        return self._state() == "T"

    def _state(self) -> str:
        """The kernel's letter for the state of the process."""
        exists, line = self.guest.try_sh(f"read -r line </proc/{self._pid}/stat; echo $line")
        return line.split()[2] if exists else "X"

    def last_log_file(self) -> str:
        """The path of the newest file of the write-ahead log."""
        return self.guest.sh(f"echo {self.member}/wal/*.wal").split()[-1]

    def break_sectors(self, path: str, text: str) -> None:
        """Makes the blocks of a file that contain a text unreadable, and heals all others."""
        blocks = self.guest.sh(f"""sync
            for at in $(head -c 4M {path} | grep -abo {text} | cut -d: -f1); do
                dd if={path} bs={BLOCK} skip=$((at / {BLOCK})) count=1 status=none | base64 -w0; echo
            done""")
        rows, end = [], 0
        for sector in sorted({sector for block in blocks.split() for sector in self._find_sectors(base64.b64decode(block))}):
            if sector > end:
                rows.append(f"{end} {sector - end} linear {self._device} {end}")
            rows.append(f"{sector} {BLOCK // SECTOR} error")
            end = sector + BLOCK // SECTOR
        table = "\n".join([*rows, f"{end} {self._sectors - end} linear {self._device} {end}"])
        self.guest.sh(f"""echo '{table}' | {DMSETUP} load {self.kind}; {DMSETUP} resume {self.kind}
            echo 1 >/proc/sys/vm/drop_caches""")
        expect("Input/output error" in self.guest.try_sh(f"cat {path} >/dev/null")[1], f"{path} is still readable")

    def _find_sectors(self, block: bytes) -> list[int]:
        """The sectors where a block with this content begins. A search needs no knowledge of the file system."""
        with self._image.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as disk:
            return [offset // SECTOR for offset in range(0, self._sectors * SECTOR, BLOCK)
                    if disk[offset:offset + len(block)] == block]
