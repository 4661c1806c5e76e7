"""A Kubernetes with one node. Its store is a static pod of the drop-in image.

    host   apiserver, controllers, scheduler, name server: they would be too slow under emulation
    guest  containerd, kubelet, all pods

There is no kube-proxy, so the name of a service leads directly to its ready pods.
"""

import contextlib
import hashlib
import json
import os
import ssl
import tarfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import build
import dns
from client import Client
from common import BUILT, HERE, RUN, TIMEOUT, run, running, wait_for
from guest import GUEST, HOST, Guest

CONDA = ("kubernetes-server=1.34.3", "kubernetes-helm=4.2.0")
FOLDER = "kubernetes-" + "-".join(package.split("=")[1] for package in CONDA)
PROGRAMS = BUILT / FOLDER / "conda" / "bin"
URL = f"https://{HOST}:6443"
CORE = "/api/v1/namespaces/default"
# inside/node.sh names these two as well.
PAUSE, POD_ADDRESSES = "localhost/pause:1", "198.51.100.0/24"
CONTROLLERS = ("statefulset,deployment,replicaset,job,endpointslice,garbagecollector,serviceaccount,root-ca-cert-publisher,"
               "persistentvolume-binder,pvc-protection")
Object = dict[str, Any]


def node_files() -> list[Path]:
    """Installs Kubernetes, and returns the kubelet and the images."""
    build.cached(FOLDER, lambda directory: run("micromamba", "create", "--yes", "--quiet", "--prefix", directory / "conda",
                                            "--override-channels", "--channel", "conda-forge", *CONDA))
    images = [build.dist_artifact(artifact, f"*-{artifact}-amd64.tar", f"{artifact}.tar") for artifact in ("image", "drop-in")]
    return [PROGRAMS / "kubelet", build.cached("pause", write_pause, Path(__file__)) / "pause.tar", *images]


def write_pause(directory: Path) -> None:
    """Writes the image whose process holds the namespaces of a pod."""
    run("tar", "-cf", directory / "layer.tar", "busybox", directory=BUILT / "debian" / "tree" / "bin")
    digest = hashlib.sha256((directory / "layer.tar").read_bytes()).hexdigest()
    config = {"os": "linux", "architecture": "amd64", "config": {"Entrypoint": ["/busybox", "sleep", "1000000"]},
              "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "manifest.json").write_text(json.dumps([{"Config": "config.json", "RepoTags": [PAUSE], "Layers": ["layer.tar"]}]))
    run("tar", "-cf", "pause.tar", "manifest.json", "config.json", "layer.tar", directory=directory)


def image_name(artifact: str) -> str:
    """The name and the tag that an image has got from `cargo xtask dist`."""
    with tarfile.open(BUILT / artifact / f"{artifact}.tar") as image:
        manifest = image.extractfile("manifest.json")
        assert manifest
        return json.load(manifest)[0]["RepoTags"][0]


def store_pod() -> Object:
    """The static pod of the store, with the program, the volume, the requests and the security settings that kubeadm chooses."""
    url = f"http://{GUEST}:2379"
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "etcd", "namespace": "kube-system"}, "spec": {
        "hostNetwork": True,
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "volumes": [{"name": "data", "hostPath": {"path": "/srv/etcd", "type": "DirectoryOrCreate"}}],
        "containers": [{
            "name": "etcd", "image": image_name("drop-in"), "imagePullPolicy": "Never",
            "command": ["etcd", "--data-dir=/var/lib/etcd", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"],
            "resources": {"requests": {"cpu": "100m", "memory": "100Mi"}},
            "volumeMounts": [{"name": "data", "mountPath": "/var/lib/etcd"}],
        }],
    }}


class ControlPlane:
    """The keys of the control plane, and a client of its apiserver."""

    def __init__(self, guest: Guest) -> None:
        self.guest, self._token = guest, os.urandom(16).hex()
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=plane", "-addext",
            f"subjectAltName=IP:{HOST}", "-keyout", "plane.key", "-out", "plane.crt", directory=RUN)
        self._tls = ssl.create_default_context(cafile=RUN / "plane.crt")
        (RUN / "tokens").write_text(f"{self._token},admin,1,system:masters\n")
        (RUN / "kubeconfig").write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": URL, "certificate-authority": "plane.crt"}}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }))

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        """The answer of the apiserver."""
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        request = urllib.request.Request(URL + path, json.dumps(body).encode() if body else None, headers, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT, context=self._tls) as response:
            return json.load(response)

    def get(self, path: str) -> Object:
        """An object or a list from the apiserver's cache; empty if it is not available."""
        try:
            return self.call("GET", f"{path}?resourceVersion=0")
        except OSError:
            return {}

    def ready_pods(self) -> dict[str, Object]:
        """The pods that are ready and not being deleted, by their names."""
        return {pod["metadata"]["name"]: pod for pod in self.call("GET", f"{CORE}/pods")["items"]
                if "deletionTimestamp" not in pod["metadata"]
                and any((state["type"], state["status"]) == ("Ready", "True") for state in pod["status"].get("conditions", []))}

    def helm(self, *arguments: str | Path) -> str:
        """Runs Helm without the user's variables, which could name another cluster."""
        return run("env", "--ignore-environment", f"HOME={RUN}", PROGRAMS / "helm", f"--kubeconfig={RUN}/kubeconfig", *arguments)

    def addresses(self, name: str) -> list[str]:
        """The addresses for the name of a service, or of a pod in a service."""
        pod, _, service = name.removesuffix(".default.svc.cluster.local").rpartition(".")
        if "." in pod:
            return []
        slices = self.get("/apis/discovery.k8s.io/v1/endpointslices").get("items", [])
        return [endpoint["addresses"][0] for endpoint_slice in slices
                if endpoint_slice["metadata"]["labels"]["kubernetes.io/service-name"] == service
                for endpoint in endpoint_slice["endpoints"] or []
                if endpoint["conditions"]["ready"] and pod in ("", endpoint.get("hostname"))]


@contextlib.contextmanager
def started() -> Iterator[ControlPlane]:
    """Boots the node, and starts the control plane when its store serves."""
    guest = Guest(systemd=True)
    plane = ControlPlane(guest)
    with contextlib.ExitStack() as stack:
        def start(name: str, *flags: str) -> None:
            stack.enter_context(running(name, PROGRAMS / name, *flags))

        stack.callback(guest.power_off)
        guest.boot()
        stack.callback(lambda: (RUN / "node.log").write_text(guest.try_sh("journalctl; tail -n 200 /var/log/pods/*/*/*")[1]))
        run("ip", "route", "add", POD_ADDRESSES, "via", GUEST)
        for name in ("kubeconfig", "plane.crt"):
            guest.write(f"/run/{name}", (RUN / name).read_text())
        guest.sh((HERE / "inside" / "node.sh").read_text())
        guest.write("/run/manifests/etcd.json", json.dumps(store_pod()))
        wait_for("the static pod of the store", Client().is_serving)
        start("kube-apiserver", f"--etcd-servers=http://{GUEST}:2379", f"--bind-address={HOST}", f"--advertise-address={HOST}",
              "--tls-cert-file=plane.crt", "--tls-private-key-file=plane.key", "--token-auth-file=tokens",
              "--service-account-key-file=plane.key", "--service-account-signing-key-file=plane.key",
              "--service-account-issuer=test", "--service-cluster-ip-range=203.0.113.0/24", "--endpoint-reconciler-type=none",
              "--disable-admission-plugins=TaintNodesByCondition")
        wait_for("the node", lambda: plane.get("/api/v1/nodes/guest"))
        shared = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        start("kube-controller-manager", *shared, f"--controllers={CONTROLLERS}", "--flex-volume-plugin-dir=flex",
              "--root-ca-file=plane.crt")
        start("kube-scheduler", *shared)
        stack.enter_context(dns.serving(plane.addresses))
        wait_for("the controllers", lambda: plane.get(f"{CORE}/serviceaccounts/default"))
        yield plane
