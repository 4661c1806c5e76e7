"""The images under containerd and a kubelet, and the Helm chart, used as its README says. The checks share one boot.

A check of the chart uses the store that the check before it has left, or installs one.
"""

import base64
import contextlib
import os
from pathlib import Path

from client import Client, Ledger, Refused, encoded
from common import RELEASE, ROOT, RUN, expect, run, until
from plane import CORE, PAUSE, Plane, image_name, node_files, started

NEEDS = ("cargo", "go", "micromamba", "openssl")
files, bench = node_files, started
CHART = ROOT / "packaging" / "helm" / "etched"
SET = "/apis/apps/v1/namespaces/default/statefulsets/store-etcd"
# The requests and the flags let all members share one slow processor. The tag of the image is the chart's default.
VALUES = ("--set=image.repository=etched,image.pullPolicy=Never,resources.requests.memory=64Mi",
          "--set=extraArgs={--heartbeat-interval=1000,--election-timeout=10000,--bcrypt-cost=4}")


def control_plane(plane: Plane) -> str:
    """Kubernetes keeps a pod in the drop-in image, and runs it. The kubelet brings a killed store back with its data."""
    spec = {"terminationGracePeriodSeconds": 0, "containers": [{"name": "first", "image": PAUSE}]}
    plane.call("POST", f"{CORE}/pods", {"metadata": {"name": "first"}, "spec": spec})
    until("the pod", lambda: "first" in plane.ready_pods())
    plane.guest.sh("process=$(pidof etcd); kill -KILL $process; while test -e /proc/$process; do sleep 1; done")
    until("the restart of the store", Client().serves)
    expect(Client().call("kv/range", key=encoded("/registry/pods/default/first")).get("kvs"), "the store has lost the pod")
    plane.call("DELETE", f"{CORE}/pods/first")
    until("the deletion of the pod", lambda: not plane.get(f"{CORE}/pods/first"))
    return f"{image_name('drop-in')} is the store, also after SIGKILL"


def add_volumes(plane: Plane, count: int) -> None:
    """Offers empty folders of the node as volumes."""
    anywhere = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
    for _ in range(count):
        name = f"volume-{os.urandom(4).hex()}"
        plane.guest.sh(f"mkdir /srv/{name}")
        plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": {
            "capacity": {"storage": "8Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": f"/srv/{name}"},
            "nodeAffinity": {"required": anywhere}}})


def member(plane: Plane, number: int) -> Client:
    """A client of one member, which has logged in with the chart's password."""
    password = base64.b64decode(plane.call("GET", f"{CORE}/secrets/store-etcd")["data"]["etcd-root-password"]).decode()
    client = Client(host=plane.call("GET", f"{CORE}/pods/store-etcd-{number}")["status"]["podIP"])
    client.headers["Authorization"] = client.call("auth/authenticate", name="root", password=password)["token"]
    return client


def voters(plane: Plane) -> dict[str, str]:
    """The id of each voting member, by its name."""
    return {one["name"]: one["ID"] for one in member(plane, 0).call("cluster/member/list")["members"] if not one.get("isLearner")}


def pod_ids(plane: Plane) -> set[str]:
    """What tells the ready pods from earlier ones with the same names."""
    return {pod["metadata"]["uid"] for pod in plane.ready_pods().values()}


def settled(plane: Plane) -> int:
    """Waits until all members are ready with the newest values, and returns their number."""
    def is_settled() -> bool:
        found = plane.call("GET", SET)
        counts = {found["status"].get(name, 0) for name in ("replicas", "readyReplicas", "updatedReplicas")}
        return found["status"].get("observedGeneration") == found["metadata"]["generation"] and counts == {found["spec"]["replicas"]}

    until("all members to be ready", is_settled, 2)
    return plane.call("GET", SET)["spec"]["replicas"]


def install(plane: Plane, chart: Path, *values: str) -> None:
    """Installs an empty store, in place of an existing one."""
    if plane.get(SET):
        plane.helm("uninstall", "store")
        for kind in ("persistentvolumeclaims", "configmaps", "secrets"):
            plane.call("DELETE", f"{CORE}/{kind}?labelSelector=app.kubernetes.io/instance=store")
        until("the old volumes to go", lambda: not plane.call("GET", f"{CORE}/persistentvolumeclaims")["items"], 2)
    add_volumes(plane, 3)
    plane.helm("install", "store", chart, *VALUES, *values)


def change(plane: Plane, values: str) -> None:
    """Changes values of the release."""
    plane.helm("upgrade", "store", CHART, "--reuse-values", f"--set={values}")


def written(plane: Plane) -> Ledger:
    """Writes to the store, which is installed if there is none."""
    if not plane.get(SET):
        install(plane, CHART)
    settled(plane)
    ledger = Ledger()
    ledger.write(member(plane, 0), 10)
    return ledger


def verified(plane: Plane, ledger: Ledger) -> str:
    """Each pod must be a voter, and have all writes."""
    count = settled(plane)
    found = sorted(voters(plane))
    expect(found == [f"store-etcd-{number}" for number in range(count)], f"{count} pods are ready, but the voters are {found}")
    for number in range(count):
        ledger.verify(member(plane, number), f"at member {number}")
    return f"{count} voters have all writes"


def chart_install(plane: Plane) -> str:
    """The members form a store without a restart, and it needs the password."""
    seen = verified(plane, written(plane))
    for name, pod in plane.ready_pods().items():
        expect(not Client(host=pod["status"]["podIP"]).serves(), f"{name} serves without a password")
        expect(pod["status"]["containerStatuses"][0]["restartCount"] == 0, f"{name} was restarted")
    return seen


def chart_grow(plane: Plane) -> str:
    """A fourth member joins by itself."""
    ledger = written(plane)
    add_volumes(plane, 1)
    change(plane, "replicaCount=4")
    return verified(plane, ledger)


def chart_shrink(plane: Plane) -> str:
    """The fourth member is removed."""
    ledger = written(plane)
    if settled(plane) < 4:
        chart_grow(plane)
    member(plane, 0).call("cluster/member/remove", ID=voters(plane)["store-etcd-3"])
    until("the removed member to exit", lambda: "store-etcd-3" not in plane.ready_pods())
    change(plane, "replicaCount=3")
    plane.call("DELETE", f"{CORE}/persistentvolumeclaims/data-store-etcd-3")
    return verified(plane, ledger)


def chart_lost_volume(plane: Plane) -> str:
    """A pod with a new volume replaces its old member."""
    ledger, name = written(plane), "store-etcd-2"
    old = voters(plane)[name]
    add_volumes(plane, 1)
    plane.call("DELETE", f"{CORE}/persistentvolumeclaims/data-{name}")
    plane.call("DELETE", f"{CORE}/pods/{name}")
    until("the new pod", lambda: name in plane.ready_pods(), 2)
    seen = verified(plane, ledger)
    expect(voters(plane)[name] != old, "the member without data has kept its id")
    return seen


def backed_up(plane: Plane) -> float:
    """The newest revision in the backup."""
    for name, pod in plane.ready_pods().items():
        if name.startswith("store-etcd-backup"):
            with contextlib.suppress(Refused):
                return Client(2390, pod["status"]["podIP"]).metric("etched_backup_revision")
    return 0


def chart_restore(plane: Plane) -> str:
    """The store returns to a revision of its backup, and has nothing from after it."""
    def restored_members() -> int:
        return sum(job["status"].get("succeeded", 0) for job in plane.call("GET", "/apis/batch/v1/jobs")["items"])

    ledger, count = written(plane), settled(plane)
    add_volumes(plane, 1)
    change(plane, "backup.enabled=true")
    until("the first backup", lambda: backed_up(plane), 2)
    ledger.write(member(plane, 0), 5)
    mistake = member(plane, 0).put("mistake", b"")
    until("the backup of the last write", lambda: backed_up(plane) >= mistake, 2)
    change(plane, f"restore.run=true,restore.name=monday,restore.revision={mistake - 1}")
    until("the Jobs of the restore", lambda: restored_members() == count, 2)
    change(plane, "restore.run=false")
    seen = verified(plane, ledger)
    expect("kvs" not in member(plane, 0).call("kv/range", key=encoded("mistake")), "the store has a write from after the revision")
    return f"{seen} up to the chosen revision"


def chart_upgrade(plane: Plane) -> str:
    """A store of the last release's chart moves to this chart. Both run the image under test."""
    run("git", "archive", f"--output={RUN}/earlier.tar", RELEASE, "packaging")
    run("tar", "-xf", "earlier.tar", folder=RUN)
    install(plane, RUN / CHART.relative_to(ROOT), f"--set=image.tag={image_name('image').split(':')[1]}")
    until("the StatefulSet", lambda: plane.get(SET))
    ledger = written(plane)
    ids, pods = voters(plane), pod_ids(plane)
    plane.helm("upgrade", "store", CHART, "--reuse-values")
    seen = verified(plane, ledger)
    expect(not pods & pod_ids(plane), "a pod of the earlier chart still runs")
    expect(voters(plane) == ids, "a member has not kept its id")
    return f"{seen}, and their ids"


CHECKS = (control_plane, chart_install, chart_grow, chart_shrink, chart_lost_volume, chart_restore, chart_upgrade)
