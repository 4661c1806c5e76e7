"""Runs the recipes of other projects in the drop-in image, and prints a table of the results.

    new volume ──> etched writes ──> new container ──> etched reads
    new volume ──> etcd writes   ──> new container ──> etched reads

etcd runs from the same files, at the path that its own image has. So a recipe that is wrong fails with etcd too. A
container is a copy of the image's files, with its user, variables and working directory. Only the volume goes from one
container to the next one, so data outside of the volume is lost. The caller has made a network for the test.
"""

import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from common import BUILT, ROOT, LeftOut, need, run
from recipes import HOST, RECIPES, Recipe
from systems import in_container, unpack_image

ETCD = os.path.join(ROOT, "target", "compat", "etcd", "etcd")
# Seconds that a start may take.
PATIENCE = 120
ROW = "{:30}{:16}{:22}{}"


@dataclass(frozen=True)
class Image:
    """An unpacked image."""

    root: str
    config: dict[str, Any]


@dataclass(frozen=True)
class Container:
    """A container whose server runs."""

    client: tuple[str, ...]

    def etcdctl(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs the client of the image, as a health check or `docker exec` does."""
        return subprocess.run((*self.client, *words), check=False, text=True, capture_output=True)

    def expect(self, wanted: str, *words: str) -> None:
        """Fails unless the client prints this."""
        done = self.etcdctl("--command-timeout=60s", *words)
        assert done.stdout.strip() == wanted, f"etcdctl {' '.join(words)}: {done.stdout!r}, not {wanted!r} {done.stderr[-300:]}"


def replay_all(path: str) -> list[str]:
    """For each recipe, whether it has passed, failed or was skipped."""
    with tempfile.TemporaryDirectory(dir=BUILT) as folder:
        try:
            write_keys(os.path.join(folder, "keys"))
        except LeftOut as reason:
            print(f"SKIP recipes: {reason}", flush=True)
            return ["skipped"]
        root = os.path.join(folder, "etched")
        ours = Image(root, unpack_image(path, root))
        theirs = Image(os.path.join(folder, "etcd"), ours.config)
        run("cp", "--archive", "--link", ours.root, theirs.root)
        run("cp", "--remove-destination", ETCD, f"{theirs.root}/usr/local/bin/etcd")
        print(ROW.format("recipe", "etcd", "etched, new volume", "etched, data of etcd"), flush=True)
        return [replay(recipe, ours, theirs, folder) for recipe in RECIPES]


def replay(recipe: Recipe, ours: Image, theirs: Image, folder: str) -> str:
    """Runs one recipe, and prints its row."""
    own, left = (os.path.join(tempfile.mkdtemp(dir=folder), "volume") for _ in range(2))
    try:
        for image, volume in ((theirs, left), (ours, own)):
            with container(recipe, image, volume) as first:
                first.expect("OK", "put", "greeting", "hello")
            with container(recipe, ours, volume) as second:
                second.expect("hello", "get", "--print-value-only", "greeting")
    except (AssertionError, OSError, subprocess.SubprocessError) as failure:
        print(f"FAIL {recipe.project}: {failure}", flush=True)
        return "failed"
    print(ROW.format(recipe.project, "serves", "keeps its data", "has etcd's data"), flush=True)
    return "passed"


@contextmanager
def container(recipe: Recipe, image: Image, volume: str) -> Iterator[Container]:
    """Runs a new container until its server is healthy. `volume` is made if it is not there, and stays afterwards."""
    root, log = f"{volume}.root", f"{volume}.log"
    run("cp", "--archive", "--link", image.root, root)
    mount(recipe, root, volume)
    config = image.config | {
        "User": recipe.user or image.config["User"],
        "Env": [*image.config["Env"], *recipe.variables.split()],
    }
    client = Container(in_container(root, config, "etcdctl", *client_flags(recipe)))
    command = in_container(root, config, *(recipe.command.split() or config["Cmd"]))
    with open(log, "w+", encoding="utf-8") as output, subprocess.Popen(command, stdout=output, stderr=output) as server:
        try:
            end = time.monotonic() + PATIENCE
            while client.etcdctl("--command-timeout=500ms", "endpoint", "health").returncode != 0:
                if server.poll() is not None or time.monotonic() > end:
                    output.seek(0)
                    raise AssertionError(f"{os.path.basename(image.root)} does not serve: {output.read()[-600:]}")
            yield client
            server.terminate()
            server.wait(PATIENCE)
        finally:
            server.kill()
    os.rename(root + recipe.volume, volume)
    shutil.rmtree(root)


def mount(recipe: Recipe, root: str, volume: str) -> None:
    """Adds what a container engine adds to the files of an image: the volume, the keys and the host name."""
    if recipe.is_mounted and not os.path.exists(volume):
        os.mkdir(volume, 0o755)
        os.chown(volume, recipe.owner, recipe.owner)
    if os.path.exists(volume):
        os.makedirs(root + recipe.volume, exist_ok=True)
        os.rename(volume, root + recipe.volume)
    if recipe.keys:
        shutil.copytree(os.path.join(root, "..", "..", "keys"), root + recipe.keys)
        run("chown", "--recursive", str(recipe.owner), root + recipe.keys)
    # The file is a link to the one of the image.
    os.unlink(f"{root}/etc/hosts")
    with open(f"{root}/etc/hosts", "w", encoding="utf-8") as hosts:
        hosts.write(f"127.0.0.1 localhost {HOST}\n")


def client_flags(recipe: Recipe) -> tuple[str, ...]:
    """What the client needs to reach the server."""
    if not recipe.keys:
        return ()
    files = (f"--cacert={recipe.keys}/ca.crt", f"--cert={recipe.keys}/peer.crt", f"--key={recipe.keys}/peer.key")
    return ("--endpoints=https://127.0.0.1:2379", *files)


def write_keys(folder: str) -> None:
    """Writes the certificate of a CA, and two that it has signed. Only their owner can read the keys."""
    need("openssl")
    os.mkdir(folder)
    signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE",
              "-addext", f"subjectAltName=DNS:{HOST},IP:127.0.0.1,IP:127.0.0.2")
    for name, more in (("ca", ()), ("server", signed), ("peer", signed)):
        command = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                   "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt", *more)
        subprocess.run(command, cwd=folder, check=True, capture_output=True)
