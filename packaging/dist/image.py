"""The container images, written without a container engine. `layouts.py` says how the two differ.

    apt-get download ──> C library, certificate authorities ──> first layer
    Go module of the tests ──> etcdctl ───────────────────────> second layer
    programs ─────────────────────────────────────────────────> third layer

The file is an OCI image layout. Because it also has a `manifest.json`, `docker load` and `podman load` take it too.
"""

import functools
import gzip
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
from datetime import datetime, timezone

from common import BUILT, ROOT, Platform, Stage, Tar, commit_time, content_of, need, output, read, repository, run, version
from layouts import DATA, LAYOUTS, USER, Layout
from materials import licences_in_go

# Debian packages that the programs need, and the files of them that are used. base-files names the release of Debian.
PACKAGES = ("libc6", "libgcc-s1", "ca-certificates", "base-files")
LIBRARIES = re.compile(r"lib[^/]*/(?:[^/]+/)?(?:ld-linux[^/]*|lib(?:c|m|gcc_s|dl|pthread|rt|resolv)\.so\.\d)")
TEXT_FILES = re.compile(r"usr/share/doc/[^/]+/copyright|usr/lib/os-release")
AUTHORITY = re.compile(r"usr/share/ca-certificates/.+\.crt")
TEXTS = {
    "etc/passwd": f"root:x:0:0:root:/:/sbin/nologin\netcd:x:{USER}:{USER}:etcd:/{DATA}:/sbin/nologin\n",
    "etc/group": f"root:x:0:\netcd:x:{USER}:\n",
    # Without this, glibc uses only the first line of a name in /etc/hosts. Go uses all of them.
    "etc/host.conf": "multi on\n",
    "etc/hosts": "127.0.0.1 localhost\n::1 localhost\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
}
OCI = "application/vnd.oci.image"
LABEL = "org.opencontainers.image"


def write_image(name: str, stage: Stage, out: str) -> str:
    """Writes the image with the layout `name`, and returns its path."""
    layout = LAYOUTS[name]
    files: dict[str, bytes] = {}

    def add(content: bytes) -> str:
        """Adds a blob; its digest."""
        digest = hashlib.sha256(content).hexdigest()
        files[f"blobs/sha256/{digest}"] = content
        return digest

    layers = layers_of(layout, stage)
    digests = [add(packed(layer)) for layer in layers]
    config = add(json.dumps(configuration(layout, stage.platform, layers)).encode())
    described = [descriptor("layer.v1.tar+gzip", digest, files) for digest in digests]
    manifest = add(json.dumps({
        "schemaVersion": 2,
        "mediaType": f"{OCI}.manifest.v1+json",
        "config": descriptor("config.v1+json", config, files),
        "layers": described,
    }).encode())
    entries = [descriptor("manifest.v1+json", manifest, files) | {
        "platform": {"os": "linux", "architecture": stage.platform.arch},
        "annotations": {
            f"{LABEL}.ref.name": reference.split(":")[1],
            "io.containerd.image.name": reference if "/" in reference else f"docker.io/library/{reference}",
        },
    } for reference in layout.references()]
    files["oci-layout"] = b'{"imageLayoutVersion":"1.0.0"}'
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": entries}).encode()
    files["manifest.json"] = json.dumps([{
        "Config": f"blobs/sha256/{config}",
        "RepoTags": layout.references(),
        "Layers": [f"blobs/sha256/{digest}" for digest in digests],
    }]).encode()
    tar = Tar()
    for path, content in files.items():
        tar.file(path, content)
    path = os.path.join(out, f"etched-{version()}-{name}-{stage.platform.arch}.tar")
    with open(path, "wb") as file:
        file.write(tar.finish())
    return path


def layers_of(layout: Layout, stage: Stage) -> list[bytes]:
    """The tar files with all files of an image."""
    return [base(stage.platform), client(stage.platform), programs(layout, stage)]


@functools.cache
def packed(layer: bytes) -> bytes:
    """A compressed layer. The images share two of them."""
    return gzip.compress(layer, compresslevel=6, mtime=0)


def descriptor(kind: str, digest: str, files: dict[str, bytes]) -> dict:
    """How a part of the image names another one."""
    size = len(files[f"blobs/sha256/{digest}"])
    return {"mediaType": f"{OCI}.{kind}", "digest": f"sha256:{digest}", "size": size}


def configuration(layout: Layout, platform: Platform, layers: list[bytes]) -> dict:
    """What a container of the image runs."""
    created = datetime.fromtimestamp(commit_time(), timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    labels = {"version": version(), "licenses": "Apache-2.0", "source": repository()}
    return {
        "created": created,
        "os": "linux",
        "architecture": platform.arch,
        "config": layout.config | {"Labels": {f"{LABEL}.{name}": value for name, value in labels.items() if value}},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}" for layer in layers]},
        "history": [{"created": created, "created_by": "cargo xtask dist"} for _ in layers],
    }


def programs(layout: Layout, stage: Stage) -> bytes:
    """The layer that changes with each release. Manifests and scripts made for etcd call its names."""
    tar = Tar()
    for program, (file, link) in layout.programs.items():
        tar.file(f"usr/local/bin/{file}", read(stage.path(program)), 0o755)
        tar.link(f"usr/local/bin/{link}", file)
    for folder, (mode, owner) in layout.folders.items():
        tar.folder(folder, mode, owner)
    tar.file("usr/share/doc/etched/LICENSE", read("LICENSE"))
    tar.file("usr/share/doc/etched/LICENSES-OF-LIBRARIES", read(stage.path("LICENSES-OF-LIBRARIES")))
    return tar.finish()


@functools.cache
def client(platform: Platform) -> bytes:
    """The layer with etcd's client. Images of etcd have it, and many manifests run it to see whether a server is well."""
    need("go")
    module, package = os.path.join(ROOT, "compat-tests"), "go.etcd.io/etcd/etcdctl/v3"
    path = os.path.join(BUILT, "client", platform.arch, "etcdctl")
    run("go", "build", "-trimpath", "-ldflags=-s -w", "-o", path, package, cwd=module,
        CGO_ENABLED="0", GOOS="linux", GOARCH=platform.arch)
    tar = Tar()
    tar.file("usr/local/bin/etcdctl", read(path), 0o755)
    tar.file("usr/share/doc/etcdctl/LICENSES", licences_in_go(package, module).encode())
    return tar.finish()


@functools.cache
def base(platform: Platform) -> bytes:
    """The layer with what the programs need from a system."""
    tar, authorities = Tar(), []
    for name, text in TEXTS.items():
        tar.file(name, text.encode())
    tar.folder("tmp", 0o1777)
    # Debian 12 has these folders beside usr, and later releases have them in it.
    for folder in ("lib", "lib64"):
        tar.link(folder, f"usr/{folder}")
    tar.link("etc/os-release", "../usr/lib/os-release")
    for package in download(platform):
        # Scanners find the packages of an image without a package manager here.
        name = output("dpkg-deb", "--field", package, "Package").strip()
        tar.file(f"var/lib/dpkg/status.d/{name}", output("dpkg-deb", "--field", package).encode())
        with tarfile.open(fileobj=io.BytesIO(data(package))) as content:
            for entry in content:
                path = entry.name.removeprefix("./")
                library = path.removeprefix("usr/")
                if LIBRARIES.fullmatch(library) and entry.issym():
                    tar.link(f"usr/{library}", entry.linkname)
                elif LIBRARIES.fullmatch(library):
                    tar.file(f"usr/{library}", content_of(content, entry), 0o755)
                elif TEXT_FILES.fullmatch(path) and entry.isfile():
                    tar.file(path, content_of(content, entry))
                elif AUTHORITY.fullmatch(path):
                    authorities.append(content_of(content, entry))
    tar.file("etc/ssl/certs/ca-certificates.crt", b"".join(authorities))
    return tar.finish()


def download(platform: Platform) -> list[str]:
    """The files of the Debian packages, of the release that this machine runs or gets packages from."""
    need("apt-get", "dpkg-deb")
    folder = os.path.join(BUILT, "debian", platform.arch)
    shutil.rmtree(folder, ignore_errors=True)
    os.makedirs(os.path.join(folder, "lists", "partial"))
    # Lists of its own, because the system has none for other processors.
    apt = ("apt-get", "--quiet=2", "-o", f"Dir::State::Lists={folder}/lists", "-o", "Dir::State::Status=/dev/null",
           "-o", f"Dir::Cache={folder}", "-o", f"APT::Architecture={platform.arch}",
           "-o", f"APT::Architectures={platform.arch}", "-o", "APT::Sandbox::User=root")
    run(*apt, "update")
    run(*apt, "download", *PACKAGES, cwd=folder)
    return [os.path.join(folder, name) for name in sorted(os.listdir(folder)) if name.endswith(".deb")]


def data(package: str) -> bytes:
    """The tar file inside a Debian package."""
    return subprocess.run(("dpkg-deb", "--fsys-tarfile", package), check=True, stdout=subprocess.PIPE).stdout
