"""The loss of all system disks. The data disks must be enough, although nobody has made a backup."""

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
    for machine in cluster.hosts:
        machine.switch_off()
    for machine in cluster.hosts:
        machine.install_system()
        machine.switch_on()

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
