"""The cluster of hosts as the shared check sees it, and the test of its claim that any host may fail."""

from collections.abc import Callable, Mapping
from random import Random

from files import MAIN, Files
from machines import Machine, Rack
from operators.answer import Problem, Status, describe
from operators.check import ABOUT_LOST_FILES, Check, compare
from operators.disks import Synced
from operators.finding import Finding

from admin import Operator

HOSTS_MIN = 3


class Cluster:
    def __init__(self, rack: Rack, seed: int) -> None:
        self._rack = rack
        self.hosts: list[Machine] = []
        # These two draw as often as they poll, so they must not share the story's numbers.
        self._random = Random(seed)
        self.operator = Operator(self.hosts, Random(seed))
        self.shell = self.operator
        self.files = Files()
        self.check = Check(self)
        # Whether to switch off a host as soon as status says healthy.
        self.is_doubted = False

    def note(self, text: str) -> None:
        self._rack.note(text)

    def status(self) -> Status:
        return self.operator.status()

    def synced(self) -> Mapping[str, Synced]:
        return self.files.synced

    def user(self) -> Machine:
        """The host that reads and writes: the one whose state is the most doubtful."""
        affected = self.operator.affected
        return affected if affected and affected in self.hosts and affected.is_on() else self.operator.survivors()[0]

    def read(self) -> Mapping[str, object]:
        return self.files.add_and_read(self.user())

    def lives_with(self, problem: Problem) -> bool:
        # The disks are directories, so their free space is that of the machine that runs the test.
        # For the same reason, they share a device with the key files.
        is_of_test = problem["code"] in ("pool_nearly_full", "disk_key_exposed")
        return is_of_test or (problem["code"] in ABOUT_LOST_FILES and self.check.may_have_lost_files())

    def challenge(self, status: Status) -> bool:
        """Switches off a host now and then, and always a voter if there seem to be too few."""
        voters = self.operator.voters(status)
        if len(voters) >= HOSTS_MIN and not self.is_doubted:
            return False
        self.is_doubted = False
        affected = self.operator.affected
        host = self.operator.affected = self._random.choice(voters if 0 < len(voters) < HOSTS_MIN else self.hosts)
        self.take_down(host, status)
        host.switch_on()
        self.wait_until_healthy()
        self.operator.affected = affected
        return True

    def take_down(self, host: Machine, status: Status | None = None) -> None:
        """Switches a host off for as long as the cluster needs to notice. If it was healthy, I/O must go on."""
        status = status or self.status()
        self.note(f"{host.name} is switched off while status says {status['state']}")
        host.switch_off()
        if status["healthy"]:
            self._work_without(host, status)

        def is_missed(status: Status) -> bool:
            nodes = [node for node in status["storage"] if host.has_server("storage", str(node["id"]))]
            return any(node["state"] != "up" for node in nodes)

        self.operator.wait_for(is_missed, "status does not report a host that is down")

    def _work_without(self, host: Machine, status: Status) -> None:
        try:
            found = self.files.add_and_read(self.user(), MAIN)
            compare(found, {path: file for path, file in self.synced().items() if path.startswith(f"{MAIN}/")})
            if None in found.values():
                raise Finding("files give EIO", [path for path, digest in found.items() if digest is None])
        except Finding as finding:
            details = f"without {host.name}: {finding}\n{describe(status)}"
            raise Finding("status says healthy, but I/O stops when one host fails", details) from None

    def restart_all(self, change: Callable[[Machine], None]) -> None:
        """Changes each host while all are off."""
        for host in self.hosts:
            host.switch_off()
        for host in self.hosts:
            change(host)
            host.switch_on()

    def wait_until_healthy(self) -> None:
        self.operator.wait_for(
            lambda status: status["healthy"], "the cluster does not recover from a restart by itself"
        )
