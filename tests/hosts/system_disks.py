"""The loss or the rollback of all system disks. The data disks must be enough, although the operator has not made a backup."""

import time
from random import Random

from cluster import Cluster
from machines import Machine
from operators.finding import Finding

from admin import token_in

# A restore owes all that was synced this long before the loss. The wait is that promise, not a guess at a condition.
_PROMISED_SECONDS = 10
_NO_COPY = "have no copy of the metadata"


def lose_all_systems(cluster: Cluster, host: Machine, random: Random) -> None:
    """Every host gets a new system. The operator begins on any host, and goes to a voter if that one says so."""
    operator = cluster.operator
    voters = operator.voters(operator.status())
    cluster.files.remove(host, random.sample(sorted(cluster.files.synced), 3))
    cluster.files.add_and_read(host)
    time.sleep(_PROMISED_SECONDS)
    cluster.restart_all(Machine.install_system)
    _restore_from_data_disks(cluster, host, voters, random)


def roll_back_all_systems(cluster: Cluster, host: Machine, random: Random) -> None:
    """Every system disk goes back to a snapshot. Status must say so, and the runbook must bring the newer files back."""
    operator = cluster.operator
    # The witnesses need feature level 6.
    operator.must(["holdfast", "admin", "upgrade", "finalize", "--yes"])
    voters = operator.voters(operator.status())
    cluster.restart_all(Machine.take_system_snapshot)
    cluster.wait_until_healthy()
    cluster.files.add_and_read(host)
    time.sleep(_PROMISED_SECONDS)
    cluster.restart_all(Machine.roll_back_system)
    operator.wait_for(
        lambda status: any(finding["code"] == "metadata_rolled_back" for finding in status["findings"]),
        "status does not report that all system disks were rolled back",
    )
    for machine in cluster.hosts:
        for server in machine.metadata_servers():
            data = f"/var/lib/holdfast/metadata-{server}"
            machine.run(["systemctl", "disable", "--now", f"holdfast-metadata@{server}.service"])
            machine.run(["mv", data, f"{data}.old"])
    _restore_from_data_disks(cluster, host, voters, random)


def _restore_from_data_disks(cluster: Cluster, host: Machine, voters: list[Machine], random: Random) -> None:
    operator = cluster.operator
    first = host
    if host not in voters and not (answer := host.run(_restore(host))):
        if _NO_COPY not in answer.errors:
            raise Finding("`host restore` fails on a host that was no voter, and does not name the voters", answer)
        first = random.choice(voters)
    restored = operator.achieve(first, _restore(first))
    for other in cluster.hosts:
        if other is not first:
            operator.join(other, token=token_in(restored))


def _restore(host: Machine) -> list[str]:
    return ["holdfast", "host", "restore", *host.disk_options()]
