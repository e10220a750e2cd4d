#!/usr/bin/env -S python3 -B
"""Installs the packaged image and chart on a real Kubernetes of four nodes, and breaks it under PostgreSQL. `cargo xtask kubernetes` runs this."""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import images
from cluster import HERE, Cluster, Database, Failure, Load, check, until
from packages import REPOSITORY, Packages
from timeline import Timeline

NODES = ["n1", "n2", "n3", "n4"]
# The servers' disks are directories on this machine, which may have less free than the default reserve.
VALUES = ",".join(["storage.volume.reserve=1Gi", *(f"csi.sidecars.{role}={role}:test" for role in images.SIDECARS)])
# Without the wait for the next status report of the successor's kubelet, which takes up to 10 s more by default.
FAILOVER_SECONDS_MAX = 18


def note(text: str) -> None:
    print("NOTE kubernetes:", text, flush=True)


def controller_node(cluster: Cluster) -> str:
    """The node of the failover controller's leader."""
    holder = cluster.get("lease", "holdfast-failover", "--namespace=holdfast")["spec"]["holderIdentity"]
    return next(pod["spec"]["nodeName"] for pod in cluster.pods() if holder.startswith(pod["metadata"]["name"]))


@contextlib.contextmanager
def only_on(cluster: Cluster, node: str) -> Iterator[None]:
    """Meanwhile, new pods go to this node."""
    others = set(NODES) - {node}
    cluster.kubectl("cordon", *others)
    yield
    cluster.kubectl("uncordon", *others)


@contextlib.contextmanager
def writing(cluster: Cluster, what: str) -> Iterator[None]:
    """Meanwhile, PostgreSQL commits. It must keep its pod, its connections and its transactions."""
    database, before, done = Database(cluster), cluster.events(), threading.Event()

    def rounds() -> int:
        total = 0
        while not done.is_set():
            load = Load(database, 20)
            total += load.verify(database)
            check(load.process.returncode == 0, "pgbench has lost a connection")
        return total

    with ThreadPoolExecutor() as pool:
        acknowledged = pool.submit(rounds)
        try:
            yield
        finally:
            done.set()
    note(f"{what}: all {acknowledged.result()} acknowledged transactions are there")
    check(Database(cluster).uid == database.uid and not cluster.events() - before, f"the controller has acted: {cluster.events()}")
    restarts = cluster.get("pod", "db-0")["status"]["containerStatuses"][0]["restartCount"]
    check(restarts == 0, "PostgreSQL has restarted")
    database.verify()


def install_chart(cluster: Cluster, chart: Path, values: str) -> None:
    cluster.helm("install", "holdfast", chart, "--create-namespace", "--set", values)
    cluster.kubectl("wait", "--namespace=holdfast", "--for=create", "pod/holdfast-storage-3")
    until("ready pods", lambda: cluster.kubectl("wait", "--namespace=holdfast", "--for=condition=Ready", "pods", "--all"))
    cluster.healthy()


def start_database(cluster: Cluster) -> None:
    # The first node to be lost also has the leading controller.
    with only_on(cluster, controller_node(cluster)):
        cluster.kubectl("create", f"--filename={HERE}/database.yaml")
        database = Database(cluster)
    database.initialize()


def await_no_warnings(cluster: Cluster) -> None:
    until("a status without warnings", lambda: cluster.admin("status", "--strict"), seconds=60, pause=2)


def install(cluster: Cluster) -> None:
    install_chart(cluster, cluster.chart, VALUES)
    ready = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    start_database(cluster)
    await_no_warnings(cluster)
    for pod in cluster.pods():
        name = pod["metadata"]["name"]
        check(not any(container["restartCount"] for container in pod["status"]["containerStatuses"]), f"{name} has restarted")
        log = cluster.kubectl("logs", "--namespace=holdfast", name, "--all-containers", f"--since-time={ready}")
        errors = re.findall(r'^(?:[EW]\d{4} |.*"level":"ERROR").*', log, re.MULTILINE)
        check(not errors, f"{name} logs errors: {errors}")


def app_version(cluster: Cluster, chart: Path) -> str:
    return re.findall(r'^appVersion: "?([^"\n]*)', cluster.helm("show", "chart", chart), re.MULTILINE)[0]


def upgrade_release(cluster: Cluster, target: Path) -> None:
    """Installs the previous release, and upgrades it as docs/operations/upgrading.md says."""
    previous = Packages.previous(target, cluster.directory / "previous", "localhost/previous")
    for node in NODES:
        cluster.on(node, "ctr", "--namespace=k8s.io", "images", "import", previous.image)
    # An earlier upgrade leaves this value behind. It must not finalize the next one.
    stale = f"finalizeUpgrade={app_version(cluster, previous.chart)}"
    install_chart(cluster, previous.chart, f"{VALUES},image.repository=localhost/previous,{stale}")
    start_database(cluster)

    image = re.findall(r"^  repository: (.*)$", cluster.helm("show", "values", cluster.chart), re.MULTILINE)[0]
    options = ["--reset-then-reuse-values", f"--set=image.repository={image}", "--wait", "--timeout=9m"]
    with writing(cluster, "upgrade"):
        cluster.helm("upgrade", "holdfast", cluster.chart, *options)
        for workload in ("statefulset/holdfast-metadata", "statefulset/holdfast-storage", "daemonset/holdfast-csi-node"):
            cluster.on("n0", "kubectl", "--namespace=holdfast", "rollout", "status", workload)
        until("the old pods to go", lambda: "localhost/previous" not in json.dumps([pod["spec"] for pod in cluster.pods()]))
        check(not cluster.healthy()["upgrade"]["finalized"], f"{stale} has finalized the upgrade")
        version = app_version(cluster, cluster.chart)
        cluster.helm("upgrade", "holdfast", cluster.chart, "--reuse-values", f"--set=finalizeUpgrade={version}")
        # The disks are older than their limits, about which status warns.
        cluster.helm("upgrade", "holdfast", cluster.chart, "--reuse-values", "--set=storage.volume.limitExisting=true", "--wait", "--timeout=9m")
        cluster.on("n0", "kubectl", "--namespace=holdfast", "rollout", "status", "statefulset/holdfast-storage")
        await_no_warnings(cluster)
    state = cluster.healthy()["upgrade"]
    check(state["feature_level"] == state["newest_level"], f"the upgrade is not finalized: {state}")


def rotate(cluster: Cluster) -> None:
    """Rotates the authority under load. Afterwards a server restarts, and the database mounts its volume anew."""
    before = json.loads(cluster.admin("ca", "status", "--json"))
    with writing(cluster, "rotate"):
        for step in ("rotate", "finish"):
            cluster.helm("upgrade", "holdfast", cluster.chart, "--reuse-values", f"--set=ca.{step}=1")
    after = json.loads(cluster.admin("ca", "status", "--json"))
    check(after["phase"] == "settled" and after["authority"] != before["authority"], f"the authority is now {after}")
    cluster.kubectl("delete", "pods", "--namespace=holdfast", "holdfast-metadata-1", "holdfast-storage-1")
    await_no_warnings(cluster)
    restart_database(cluster)


def restart_database(cluster: Cluster) -> None:
    old = Database(cluster)
    cluster.kubectl("delete", "pod", "db-0")
    new = Database(cluster, other_than=old.uid)
    new.commit()
    new.verify()


def drain(cluster: Cluster) -> None:
    """Drains each node in turn under load, as an upgrade of Kubernetes does. Only the disruption budgets set the pace."""
    cluster.healthy()
    before, done = cluster.events(), threading.Event()

    def watch() -> list[Any]:
        """The findings of each status that has groups without writes."""
        seen = []
        while not done.wait(1):
            # The controller's pod may be leaving.
            with contextlib.suppress(Failure):
                findings = status_in(cluster, "deploy/holdfast-csi-controller")["findings"]
                seen.append([finding for finding in findings if finding["code"] == "groups_blocked"])
        return seen

    with ThreadPoolExecutor() as pool:
        watched = pool.submit(watch)
        try:
            for node in NODES:
                old, begun = Database(cluster), time.monotonic()
                old.commit()
                load = Load(old, 40)
                cluster.on("n0", "kubectl", "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=8m")
                took = time.monotonic() - begun
                # The node's servers are bound to their disks, and miss these writes.
                new = Database(cluster, other_than=old.uid if old.node == node else "")
                new.commit()
                acknowledged = load.verify(new)
                check(old.node == node or load.process.returncode == 0, "pgbench has lost a connection")
                until(f"{node} to remove its mounts", lambda node=node: not cluster.mounts(node))
                cluster.kubectl("uncordon", node)
                note(f"drain {node} in {took:.0f} s: all {acknowledged} acknowledged transactions are there")
        finally:
            done.set()
    check(watched.result() and not any(watched.result()), f"writes were blocked: {[one for one in watched.result() if one]}")
    cluster.healthy()
    Database(cluster).verify()
    check(not cluster.events() - before, f"the controller has acted: {cluster.events()}")


def await_return(cluster: Cluster, node: str) -> None:
    until("the taint to go", lambda: "holdfast.io/lost" not in json.dumps(cluster.get("node", node)))
    until("the node to remove its mounts", lambda: not cluster.mounts(node))


def lose_node(cluster: Cluster, fault: str, repair: str) -> None:
    status, old, before = cluster.healthy(), Database(cluster), cluster.events()
    leader = next(server["address"].split(".")[0] for server in status["metadata"] if server["role"] == "leader")
    neighbours = [pod["metadata"]["name"] for pod in cluster.pods() if pod["spec"]["nodeName"] == old.node]
    lost = [re.sub(r"holdfast-|-\w+-\w{5}$|-\d$", "", name) + " leader" * (name == leader) for name in neighbours if "csi-node" not in name]
    lost = [name + " leader" * (name == "failover" and controller_node(cluster) == old.node) for name in lost]
    load = Load(old, 600)
    begun, fault_time = time.monotonic(), time.time()
    cluster.run(fault, old.node[1:])
    new = Database(cluster, other_than=old.uid)
    started = time.monotonic() - begun
    new.commit()
    took = time.monotonic() - begun
    timeline = Timeline(cluster.requests(), fault_time, new.node)
    note(f"{fault} {old.node} ({', '.join(lost)}), in seconds: {timeline}, running {started:.1f}, committed {took:.1f}")

    cluster.run(repair, old.node[1:])
    await_return(cluster, old.node)
    note(f"{fault}: all {load.verify(new)} acknowledged transactions are there")
    new.verify()
    reasons = set(cluster.events() - before)
    check(reasons == {"NodeLost", "VolumeFenced", "FailedOver", "VolumeReleased", "NodeReturned"}, f"events: {reasons}")
    own = took - timeline.kubelet_wait
    check(own <= FAILOVER_SECONDS_MAX, f"the failover took {own:.1f} s without the kubelet's wait")


def job(cluster: Cluster) -> None:
    """A Job with a pod failure policy completes on another node."""
    cluster.healthy()
    node = min(set(NODES) - {Database(cluster).node})
    with only_on(cluster, node):
        cluster.kubectl("create", f"--filename={HERE}/job.yaml")
        until("the Job's pod", lambda: cluster.get("job", "job")["status"].get("ready"), pause=2)
    cluster.run("cut", node[1:])
    until("the Job to complete", lambda: cluster.get("job", "job")["status"].get("succeeded"), seconds=120, pause=3)
    cluster.run("mend", node[1:])
    await_return(cluster, node)
    cluster.kubectl("delete", f"--filename={HERE}/job.yaml")


def power(cluster: Cluster) -> None:
    """All nodes lose their power, and one stays off. The runbook's commands run as they are written."""
    cluster.healthy()
    Database(cluster).commit()
    lost = cluster.get("pod", "holdfast-metadata-3", "--namespace=holdfast")["spec"]["nodeName"]
    for node in NODES:
        cluster.run("kill", node[1:])
    for node in set(NODES) - {lost}:
        cluster.run("boot", node[1:])
    until(f"{lost} to count as down", lambda: cluster.kubectl("wait", "--for=condition=Ready=Unknown", f"node/{lost}"))
    page = (REPOSITORY / "docs/operations/runbooks.md").read_text()
    section = page.split("### A node does not return after a power loss\n")[1]
    runbook = "".join(re.findall(r"```sh\n(.*?)```", section.split("\n### ")[0], re.DOTALL))
    cluster.on("n0", "bash", "-ec", f"cd '{REPOSITORY}'\n{runbook}")

    def voters() -> set[int]:
        pod = next(pod for pod in cluster.pods() if "csi-controller" in pod["metadata"]["name"] and pod["spec"]["nodeName"] != lost)
        return {server["id"] for server in status_in(cluster, pod["metadata"]["name"])["metadata"] if server["role"] in ("leader", "follower")}

    until("three voters", lambda: len(found := voters()) == 3 and 103 in found, pause=2)
    until("a commit", lambda: Database(cluster).sql("INSERT INTO transfers VALUES (0, 0, 0, 0)"), pause=2)
    Database(cluster).verify()
    cluster.run("boot", lost[1:])
    cluster.healthy()


def survive(cluster: Cluster, seconds: int, fault: Callable[[str], object], repair: Callable[[str], object]) -> None:
    """A passing fault moves nothing."""
    cluster.healthy()
    database, before = Database(cluster), cluster.events()
    load = Load(database, seconds + 20)
    fault(database.node)
    time.sleep(seconds)
    repair(database.node)
    load.verify(database)
    check(load.process.returncode == 0, "pgbench has lost a connection")
    check(Database(cluster).uid == database.uid and cluster.events() == before, f"the controller has acted: {cluster.events()}")


def blip(cluster: Cluster) -> None:
    survive(cluster, 5, lambda node: cluster.run("cut", node[1:]), lambda node: cluster.run("mend", node[1:]))


def long_lease(cluster: Cluster) -> None:
    """A node that renews its lease only every 30 s keeps its pods while its mounts are silent."""
    node = Database(cluster).node

    def filter_metadata(action: str, _node: str) -> None:
        cluster.on(node, "iptables", action, "OUTPUT", "--protocol", "udp", "--destination-port", "4100", "--jump", "DROP")

    cluster.run("lease", node[1:], 120)
    survive(cluster, 45, partial(filter_metadata, "--insert"), partial(filter_metadata, "--delete"))
    cluster.run("lease", node[1:], 40)


def outage(cluster: Cluster) -> None:
    def send(name: str, _node: str) -> None:
        cluster.on("n0", "sh", "-c", f"kill -{name} $(cat /run/apiserver.pid)")

    survive(cluster, 25, partial(send, "STOP"), partial(send, "CONT"))


def await_servers(cluster: Cluster, metadata: list[int], storage: list[int]) -> None:
    """Waits until the cluster is healthy with these servers."""

    def has_servers() -> bool:
        status = cluster.healthy()
        ids = [sorted(server["id"] for server in status[kind]) for kind in ("metadata", "storage")]
        return ids == [metadata, storage] and all(node["in_sync_of"] for node in status["storage"])

    until(f"the servers {metadata} and {storage}", has_servers, pause=2)


def upgrade(cluster: Cluster, values: str, metadata: list[int], storage: list[int]) -> None:
    cluster.helm("upgrade", "holdfast", cluster.chart, "--reuse-values", "--set", values)
    await_servers(cluster, metadata, storage)


def scale(cluster: Cluster) -> None:
    status = cluster.healthy()
    metadata, storage = (sorted(server["id"] for server in status[kind]) for kind in ("metadata", "storage"))
    upgrade(cluster, "storage.replicas=4", metadata, sorted([*storage, 4]))
    upgrade(cluster, "storage.replicas=3", metadata, storage)
    upgrade(cluster, "storage.replicas=4", metadata, sorted([*storage, 104]))
    upgrade(cluster, "storage.replicas=3", metadata, storage)


def status_in(cluster: Cluster, pod: str) -> Any:
    """The status, whether or not the cluster is healthy."""
    status = "holdfast admin --cluster=/etc/holdfast/cluster.toml status --json || true"
    said = cluster.kubectl("exec", "--namespace=holdfast", pod, "--container=holdfast", "--", "sh", "-c", status)
    check(bool(said.strip()), "status has printed nothing")
    return json.loads(said)


def remedies(cluster: Cluster, subject: str) -> list[str]:
    """The commands that status gives for a server that is down."""
    findings = status_in(cluster, "deploy/holdfast-csi-controller")["findings"]
    down = [finding for finding in findings if finding["subject"] == subject and finding["code"].endswith("_down")]
    return [step["command"] for finding in down for step in finding["steps"]]


def follow_remedies(cluster: Cluster, subject: str) -> None:
    for command in until(f"commands for {subject}", partial(remedies, cluster, subject), pause=2):
        try:
            cluster.on("n0", "bash", "-ec", f"cd '{REPOSITORY}'; {command}")
        except Failure as failure:
            # A pod without its disk has no log.
            check("is waiting to start" in str(failure), str(failure))


def replace(cluster: Cluster) -> None:
    """Two servers lose their disks. The commands in status replace them."""
    cluster.healthy()
    pods = ["holdfast-metadata-2", "holdfast-storage-2"]
    for pod in pods:
        node, disk = cluster.get("pvc", f"data-{pod}", "--namespace=holdfast")["spec"]["volumeName"].split("-")
        shutil.rmtree(cluster.directory / node / "lib/disks" / disk)
    cluster.kubectl("delete", "pods", "--namespace=holdfast", *pods)
    for subject in ("metadata server 2", "storage node 2"):
        follow_remedies(cluster, subject)
    await_servers(cluster, [1, 3, 102], [1, 3, 102])
    # A new mount finds the changed cluster, and reads everything from it.
    restart_database(cluster)


def sanity(cluster: Cluster, program: Path) -> None:
    """Runs csi-sanity against the chart's own controller and node plugin."""
    pod = next(pod for pod in cluster.pods() if "csi-controller" in pod["metadata"]["name"])
    node, kubelet = pod["spec"]["nodeName"], "/var/lib/kubelet"
    socket = f"{kubelet}/pods/{pod['metadata']['uid']}/volumes/kubernetes.io~empty-dir/socket/csi.sock"
    # The path is too long for a socket address.
    cluster.on(node, "ln", "-sf", socket, "/run/controller.sock")
    endpoints = ["--csi.controllerendpoint=/run/controller.sock", f"--csi.endpoint={kubelet}/plugins/csi.holdfast.io/csi.sock"]
    paths = [f"--csi.mountdir={kubelet}/sanity-mount", f"--csi.stagingdir={kubelet}/sanity-staging"]
    report = cluster.on(node, program, *endpoints, *paths, "--ginkgo.no-color")
    note("csi-sanity: " + re.findall(r"\d+ Passed.*", report)[-1])


def uninstall(cluster: Cluster) -> None:
    with contextlib.suppress(Failure):
        cluster.helm("uninstall", "holdfast")
    refusal = cluster.kubectl("logs", "--namespace=holdfast", "job/holdfast-uninstall")
    check("cannot uninstall while" in refusal, f"the chart was uninstalled under a running pod: {refusal}")
    Database(cluster).commit()
    cluster.kubectl("delete", "statefulset", "db")
    cluster.helm("uninstall", "holdfast")
    until("the pods to end", lambda: not cluster.pods())
    for node in NODES:
        check(not cluster.mounts(node), f"{node} still has a mount")
        until(f"the processes on {node} to end", lambda node=node: "holdfast" not in cluster.on(node, "ps", "-eo", "comm"))


def reinstall(cluster: Cluster) -> None:
    """After `uninstall`, starts afresh on the same nodes. A kubelet refuses a plugin whose topology label has changed."""
    labels = [label for node in NODES for label in cluster.get("node", node)["metadata"]["labels"] if "holdfast" in label]
    check(not labels, f"the uninstall has left node labels: {labels}")
    cluster.kubectl("delete", "pvc", "data-db-0")
    cluster.kubectl("delete", "pvc,secrets", "--all", "--namespace=holdfast")
    install(cluster)
    for node in NODES:
        drivers = [driver["name"] for driver in cluster.get("csinode", node)["spec"]["drivers"] or []]
        check("csi.holdfast.io" in drivers, f"the plugin has not registered on {node}")
    restart_database(cluster)


def check_permissions(cluster: Cluster) -> None:
    requests = [one for one in cluster.requests() if one["user"]["username"].startswith("system:serviceaccount:")]
    denied = {f"{one['user']['username']} {one['verb']} {one['requestURI']}" for one in requests if one["responseStatus"]["code"] == 403}
    check(not denied, f"RBAC has denied {denied}")


def main() -> int:
    steps: dict[str, Callable[[Cluster], None]] = {
        "install": install,
        "upgrade": lambda cluster: upgrade_release(cluster, arguments.target),
        "sanity": lambda cluster: sanity(cluster, arguments.sidecars / "csi-sanity"),
        "drain": drain,
        "cut": partial(lose_node, fault="cut", repair="mend"),
        "kill": partial(lose_node, fault="kill", repair="boot"),
        "freeze": partial(lose_node, fault="freeze", repair="thaw"),
        "job": job,
        "blip": blip,
        "lease": long_lease,
        "outage": outage,
        "scale": scale,
        "rotate": rotate,
        "replace": replace,
        "power": power,
        "rbac": check_permissions,
        "uninstall": uninstall,
        "reinstall": reinstall,
    }

    def absolute(path: str) -> Path:
        return Path(path).resolve(strict=True)

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target", type=Path, required=True, help="cargo's folder, with the files of `cargo xtask package`")
    parser.add_argument("--holdfast", type=absolute, help="a binary to pack and test instead")
    parser.add_argument("--kube-bin", type=absolute, required=True, help="the directory of etcd, CoreDNS, Helm and Kubernetes")
    parser.add_argument("--sidecars", type=absolute, help=f"a directory with {', '.join(images.SIDECARS.values())} and csi-sanity")
    parser.add_argument("--steps", type=lambda text: text.split(","), help=f"some of {','.join(steps)}; begin with install or upgrade")
    parser.add_argument("--keep", type=absolute, help="a directory in which the cluster keeps running, until `cluster.sh DIR down`")
    arguments = parser.parse_args()
    chosen = arguments.steps or [name for name in steps if name != "upgrade" and (name != "sanity" or arguments.sidecars)]
    if set(chosen) - set(steps) or ("sanity" in chosen and not arguments.sidecars):
        parser.error(f"the steps are {', '.join(steps)}, and sanity needs --sidecars")
    if os.geteuid() != 0 or not Path("/sys/fs/cgroup/freezer").is_dir():
        parser.error("this test needs root and cgroups of version 1")

    os.environ["KUBE_BIN"] = str(arguments.kube_bin)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cluster = Cluster(arguments.keep or Path(tempfile.mkdtemp(prefix="holdfast-kubernetes-")))
    try:
        if not (cluster.directory / "images").exists():
            packages = Packages.of(arguments.holdfast, cluster.directory) if arguments.holdfast else Packages.built(arguments.target)
            (cluster.directory / "images").mkdir()
            (cluster.directory / "images/holdfast.tar").symlink_to(packages.image.resolve(strict=True))
            shutil.copy(packages.chart, cluster.chart)
            images.build(cluster.directory, arguments.sidecars)
            cluster.run("up", len(NODES))
        for name in chosen:
            begun = time.monotonic()
            steps[name](cluster)
            note(f"{name} passed in {time.monotonic() - begun:.0f} s")
    except Failure as failure:
        with contextlib.suppress(Failure):
            print(cluster.kubectl("get", "pods", "--all-namespaces", "--output=wide"))
        print(f"FAILED: {failure}\nThe hosts' files and logs are in {cluster.directory}")
        return 1
    finally:
        if not arguments.keep:
            cluster.run("down")
    if not arguments.keep:
        shutil.rmtree(cluster.directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
