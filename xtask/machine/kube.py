"""The images under containerd and a kubelet, and the Helm chart, used as its README says. The checks share one boot.

A check of the chart uses the store that the check before it has left, or installs one.
"""

import base64
import contextlib
import os
from pathlib import Path

from client import Client, Ledger, RequestError, encoded
from common import RELEASE, ROOT, RUN, expect, run, wait_for
from control_plane import CORE, PAUSE, ControlPlane, image_name, node_files, started

REQUIRED_PROGRAMS = ("cargo", "go", "micromamba", "openssl")
files, fixture = node_files, started
CHART = ROOT / "packaging" / "helm" / "etched"
STATEFUL_SET = "/apis/apps/v1/namespaces/default/statefulsets/store-etcd"
# The requests and the flags let all members share one slow processor. The tag of the image is the chart's default.
VALUES = ("--set=image.repository=etched,image.pullPolicy=Never,resources.requests.memory=64Mi",
          "--set=extraArgs={--heartbeat-interval=1000,--election-timeout=10000,--bcrypt-cost=4}")


def control_plane(plane: ControlPlane) -> str:
    """Kubernetes keeps a pod in the drop-in image, and runs it. The kubelet brings a killed store back with its data."""
    spec = {"terminationGracePeriodSeconds": 0, "containers": [{"name": "first", "image": PAUSE}]}
    plane.call("POST", f"{CORE}/pods", {"metadata": {"name": "first"}, "spec": spec})
    wait_for("the pod", lambda: "first" in plane.ready_pods())
    plane.guest.sh("process=$(pidof etcd); kill -KILL $process; while test -e /proc/$process; do sleep 1; done")
    wait_for("the restart of the store", Client().is_serving)
    expect(Client().call("kv/range", key=encoded("/registry/pods/default/first")).get("kvs"), "the store lost the pod")
    plane.call("DELETE", f"{CORE}/pods/first")
    wait_for("the deletion of the pod", lambda: not plane.get(f"{CORE}/pods/first"))
    return f"{image_name('drop-in')} serves as etcd, and recovers from SIGKILL"


def add_volumes(plane: ControlPlane, count: int) -> None:
    """Offers empty folders of the node as volumes."""
    any_node = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
    for _ in range(count):
        name = f"volume-{os.urandom(4).hex()}"
        plane.guest.sh(f"mkdir /srv/{name}")
        plane.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": {
            "capacity": {"storage": "8Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": f"/srv/{name}"},
            "nodeAffinity": {"required": any_node}}})


def member(plane: ControlPlane, number: int) -> Client:
    """A client of one member, which has logged in with the chart's password."""
    password = base64.b64decode(plane.call("GET", f"{CORE}/secrets/store-etcd")["data"]["etcd-root-password"]).decode()
    client = Client(host=plane.call("GET", f"{CORE}/pods/store-etcd-{number}")["status"]["podIP"])
    client.headers["Authorization"] = client.call("auth/authenticate", name="root", password=password)["token"]
    return client


def voters(plane: ControlPlane) -> dict[str, str]:
    """The id of each voting member, by its name."""
    members = member(plane, 0).call("cluster/member/list")["members"]
    return {voter["name"]: voter["ID"] for voter in members if not voter.get("isLearner")}


def pod_ids(plane: ControlPlane) -> set[str]:
    """The UIDs of the ready pods, which distinguish them from earlier pods with the same names."""
    return {pod["metadata"]["uid"] for pod in plane.ready_pods().values()}


def wait_for_rollout(plane: ControlPlane) -> int:
    """Waits until all members are ready with the newest values, and returns their number."""
    def is_settled() -> bool:
        found = plane.call("GET", STATEFUL_SET)
        counts = {found["status"].get(name, 0) for name in ("replicas", "readyReplicas", "updatedReplicas")}
        return found["status"].get("observedGeneration") == found["metadata"]["generation"] and counts == {found["spec"]["replicas"]}

    wait_for("all members to be ready", is_settled, 2)
    return plane.call("GET", STATEFUL_SET)["spec"]["replicas"]


def install(plane: ControlPlane, chart: Path, *values: str) -> None:
    """Installs an empty store, in place of an existing one."""
    if plane.get(STATEFUL_SET):
        plane.helm("uninstall", "store")
        for kind in ("persistentvolumeclaims", "configmaps", "secrets"):
            plane.call("DELETE", f"{CORE}/{kind}?labelSelector=app.kubernetes.io/instance=store")
        wait_for("the old volumes to be deleted", lambda: not plane.call("GET", f"{CORE}/persistentvolumeclaims")["items"], 2)
    add_volumes(plane, 3)
    plane.helm("install", "store", chart, *VALUES, *values)


def upgrade_values(plane: ControlPlane, values: str) -> None:
    """Changes values of the release."""
    plane.helm("upgrade", "store", CHART, "--reuse-values", f"--set={values}")


def write_keys(plane: ControlPlane) -> Ledger:
    """Writes to the store, which is installed if there is none."""
    if not plane.get(STATEFUL_SET):
        install(plane, CHART)
    wait_for_rollout(plane)
    ledger = Ledger()
    ledger.write(member(plane, 0), 10)
    return ledger


def verify_members(plane: ControlPlane, ledger: Ledger) -> str:
    """Each pod must be a voter, and have all writes."""
    count = wait_for_rollout(plane)
    found = sorted(voters(plane))
    expect(found == [f"store-etcd-{number}" for number in range(count)], f"{count} pods are ready, but the voters are {found}")
    for number in range(count):
        ledger.verify(member(plane, number), f"at member {number}")
    return f"{count} voters have all writes"


def chart_install(plane: ControlPlane) -> str:
    """The members form a store without a restart, and it needs the password. They use TLS among themselves."""
    summary = verify_members(plane, write_keys(plane))
    for peer in member(plane, 0).call("cluster/member/list")["members"]:
        expect(peer["peerURLs"][0].startswith("https://"), f"{peer['name']} has no peer TLS")
    for name, pod in plane.ready_pods().items():
        expect(not Client(host=pod["status"]["podIP"]).is_serving(), f"{name} serves without a password")
        expect(pod["status"]["containerStatuses"][0]["restartCount"] == 0, f"{name} was restarted")
    return summary


def chart_grow(plane: ControlPlane) -> str:
    """A fourth member joins by itself."""
    ledger = write_keys(plane)
    add_volumes(plane, 1)
    upgrade_values(plane, "replicaCount=4")
    return verify_members(plane, ledger)


def chart_shrink(plane: ControlPlane) -> str:
    """The fourth member is removed."""
    ledger = write_keys(plane)
    if wait_for_rollout(plane) < 4:
        chart_grow(plane)
    member(plane, 0).call("cluster/member/remove", ID=voters(plane)["store-etcd-3"])
    wait_for("the removed member to exit", lambda: "store-etcd-3" not in plane.ready_pods())
    upgrade_values(plane, "replicaCount=3")
    plane.call("DELETE", f"{CORE}/persistentvolumeclaims/data-store-etcd-3")
    return verify_members(plane, ledger)


def chart_lost_volume(plane: ControlPlane) -> str:
    """A pod with a new volume replaces its old member."""
    ledger, name = write_keys(plane), "store-etcd-2"
    old = voters(plane)[name]
    add_volumes(plane, 1)
    plane.call("DELETE", f"{CORE}/persistentvolumeclaims/data-{name}")
    plane.call("DELETE", f"{CORE}/pods/{name}")
    wait_for("the new pod", lambda: name in plane.ready_pods(), 2)
    summary = verify_members(plane, ledger)
    expect(voters(plane)[name] != old, "the member without data kept its ID")
    return summary


def backup_revision(plane: ControlPlane) -> float:
    """The newest revision in the backup."""
    for name, pod in plane.ready_pods().items():
        if name.startswith("store-etcd-backup"):
            with contextlib.suppress(RequestError):
                return Client(2390, pod["status"]["podIP"]).metric("etched_backup_revision")
    return 0


def chart_restore(plane: ControlPlane) -> str:
    """The store returns to a revision of its backup, and has nothing from after it."""
    def restored_members() -> int:
        return sum(job["status"].get("succeeded", 0) for job in plane.call("GET", "/apis/batch/v1/jobs")["items"])

    ledger, count = write_keys(plane), wait_for_rollout(plane)
    add_volumes(plane, 1)
    upgrade_values(plane, "backup.enabled=true")
    wait_for("the first backup", lambda: backup_revision(plane), 2)
    ledger.write(member(plane, 0), 5)
    mistake = member(plane, 0).put("mistake", b"")
    wait_for("the backup of the last write", lambda: backup_revision(plane) >= mistake, 2)
    upgrade_values(plane, f"restore.run=true,restore.name=monday,restore.revision={mistake - 1}")
    wait_for("the restore Jobs", lambda: restored_members() == count, 2)
    upgrade_values(plane, "restore.run=false")
    summary = verify_members(plane, ledger)
    expect("kvs" not in member(plane, 0).call("kv/range", key=encoded("mistake")), "the store has a write from after the revision")
    return f"{summary} up to the chosen revision"


def chart_upgrade(plane: ControlPlane) -> str:
    """A store of the last release's chart moves to this chart. Both run the image under test."""
    run("git", "archive", f"--output={RUN}/earlier.tar", RELEASE, "packaging")
    run("tar", "-xf", "earlier.tar", directory=RUN)
    install(plane, RUN / CHART.relative_to(ROOT), f"--set=image.tag={image_name('image').split(':')[1]}")
    wait_for("the StatefulSet", lambda: plane.get(STATEFUL_SET))
    ledger = write_keys(plane)
    ids, pods = voters(plane), pod_ids(plane)
    plane.helm("upgrade", "store", CHART, "--reuse-values")
    summary = verify_members(plane, ledger)
    expect(not pods & pod_ids(plane), "a pod of the earlier chart is still running")
    expect(voters(plane) == ids, "a member's ID changed")
    return f"{summary}, and kept their IDs"


CHECKS = (control_plane, chart_install, chart_grow, chart_shrink, chart_lost_volume, chart_restore, chart_upgrade)
