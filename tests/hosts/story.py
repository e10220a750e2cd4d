"""What happens to the hosts of one seed, one event at a time. After each, the cluster must be whole again.

The seed fixes the events, their hosts and the times of the interruptions. The processes' own timing still varies.
"""

import json
from collections.abc import Callable
from random import Random

from advice import Operator, Status, describe
from dead_end import DeadEnd
from files import Files, mount
from machines import Machine, Rack
from reports import METRICS_PORT, check_metrics, check_names

HOSTS_MIN = 3
HOSTS_MAX = 5
_METADATA_PORT = 4100
_FIREWALL = f"""add table inet wall
add chain inet wall in {{ type filter hook input priority 0; }}
add rule inet wall in udp dport {_METADATA_PORT} drop"""


class Story:
    def __init__(self, rack: Rack, seed: int) -> None:
        self._rack = rack
        self._random = Random(seed)
        self._hosts: list[Machine] = []
        # The operator draws as often as it polls, so it must not share the story's numbers.
        self.operator = Operator(self._hosts, Random(seed))
        self.files = Files()

    def found(self, has_firewall: bool, prefers_first: bool) -> None:
        """Sets up three hosts. With a firewall, the third lets no UDP in until status names its port."""
        first, second, third = (self._new_machine() for _ in range(HOSTS_MIN))
        self._draw_interruption()
        self.operator.achieve(first, ["holdfast", "host", "create", "--groups=8", f"--disk={first.disks[0]}"])
        self._hosts.append(first)
        self.operator.preferred = first if prefers_first else None
        self._draw_interruption()
        self._admit(second)
        if has_firewall:
            assert third.run(["nft", _FIREWALL]), "cannot set up a firewall"
        self._admit(third)
        if has_firewall:

            def blames_third(status: Status) -> bool:
                words = (third.name, f"{third.address}:{_METADATA_PORT}")
                return not status["healthy"] and all(word in describe(status) for word in words)

            self.operator.wait_for(blames_third, "with one voter, status is healthy or does not name the closed port")
            third.run(["nft", "delete table inet wall"])
        self._check()

    def step(self, event: str | None, position: int | None) -> None:
        """Lets an event happen to the host at a position, counted from 1 by age. Draws what is not given."""
        impossible = {HOSTS_MIN: {"leave"}, HOSTS_MAX: {"join", "clone", "steal"}}.get(len(self._hosts), set())
        event = event or self._random.choice([name for name in EVENTS if name not in impossible])
        # The oldest host is the likeliest to be special.
        host = self._hosts[position - 1] if position else self._random.choice([self._hosts[0], *self._hosts])
        self._rack.note(f"EVENT {event}: {host.name}, one of {len(self._hosts)} hosts")
        self.operator.affected = host
        self._draw_interruption()
        EVENTS[event](self, host)
        self._check()

    def finish(self) -> None:
        """Opens one host's metrics. Then every host must mount, and the cluster must describe them all."""
        scraped = self._random.choice(self._hosts)
        self.operator.affected = scraped
        self.operator.achieve(scraped, ["holdfast", "host", "update", f"--metrics-port={METRICS_PORT}"])
        self.operator.wait_until_whole()
        for host in self._hosts:
            self.files.check_and_add(host)
        check_metrics(self._hosts, scraped)
        check_names(self._hosts)

    def _check(self) -> None:
        self.operator.heal()
        affected = self.operator.affected
        self.files.check_and_add(affected if affected and affected in self._hosts else self._hosts[0])

    def _draw_interruption(self) -> None:
        # From 10 ms to 3 s: a command changes its files early, and then mostly waits.
        seconds = 10 ** self._random.uniform(-2, 0.5)
        self.operator.interruption = seconds if self._random.random() < 0.5 else None

    def _new_machine(self, address: str | None = None) -> Machine:
        machine = self._rack.new_machine()
        machine.address = address or machine.address
        machine.switch_on()
        return machine

    def _admit(self, machine: Machine, *options: str) -> None:
        self.operator.affected = machine
        self.operator.join(machine, *options)
        self._hosts.append(machine)

    def _take_down(self, host: Machine) -> None:
        """Switches a host off for as long as the cluster needs to notice, as any work on a real machine would."""
        host.switch_off()

        def is_missed(status: Status) -> bool:
            return any(
                node["address"].startswith(f"{host.address}:") and node["state"] != "up" for node in status["storage"]
            )

        self.operator.wait_for(is_missed, f"status does not report that {host.name} is down")

    def join(self, _: Machine) -> None:
        self._admit(self._new_machine())

    def leave(self, host: Machine) -> None:
        self.operator.achieve(host, ["holdfast", "host", "leave"])
        self._hosts.remove(host)
        if host is not self.operator.preferred:
            host.destroy()

    def destroy(self, host: Machine) -> None:
        """The host is gone for good. If too few remain, an empty machine takes its place, and perhaps its address."""
        self._hosts.remove(host)
        host.destroy()
        self.operator.write_off(host.address)
        if len(self._hosts) < HOSTS_MIN:
            self.operator.wait_for(
                lambda status: "host token" in describe(status) and "host remove" not in describe(status),
                "status does not say what follows the removal",
            )
            self._admit(self._new_machine(self._random.choice([host.address, None])))

    def reinstall(self, host: Machine) -> None:
        """The host gets a new system, and keeps its data disks."""
        self._take_down(host)
        host.install_system()
        host.switch_on()
        self.operator.join(host)

    def wipe(self, host: Machine) -> None:
        """The host gets a new system and empty disks."""
        host.switch_off()
        for disk in host.disks:
            host.empty_disk(disk)
        self.reinstall(host)

    def clone(self, host: Machine) -> None:
        """A copy of the host boots at another address, and is to become a further host."""
        self._take_down(host)
        clone = self._rack.new_machine()
        clone.copy_from(host)
        host.switch_on()
        self.operator.wait_until_whole()
        clone.switch_on()
        self._admit(clone, *self._address_option(clone))

    def renumber(self, host: Machine) -> None:
        self._take_down(host)
        host.address = self._rack.new_address()
        host.switch_on()
        self.operator.join(host, *self._address_option(host))

    def _address_option(self, host: Machine) -> list[str]:
        return [f"--address={host.address}"] if self._random.random() < 0.5 else []

    def add_disk(self, host: Machine) -> None:
        host.add_disk()
        self.operator.join(host)

    def lose_disk(self, host: Machine) -> None:
        """A disk dies. If it was the host's only one, an empty one takes its place."""
        self._take_down(host)
        disk = self._random.choice(host.disks)
        host.empty_disk(disk)
        host.switch_on()
        if len(host.disks) > 1:
            host.disks.remove(disk)
            self.operator.achieve(host, ["holdfast", "host", "update", f"--remove-disk={disk}"])
        else:
            self.operator.join(host)

    def steal(self, _: Machine) -> None:
        """A host that only mounts is stolen, and the operator revokes the credential that it got."""

        def credentials() -> set[str]:
            answer = self.operator.administer(["holdfast", "admin", "credential", "list", "--json"])
            return {credential["name"] for credential in json.loads(answer.output or "[]")}

        before = credentials()
        stolen = self._new_machine()
        self.operator.achieve(stolen, ["holdfast", "host", "join", self.operator.token(), "--client"])
        self.files.check_and_add(stolen)
        for name in sorted(credentials() - before) or ["client-1"]:
            self.operator.administer(["holdfast", "admin", "credential", "revoke", name])
        if mount(stolen):
            raise DeadEnd("a host mounts after its credential was revoked")
        stolen.destroy()


EVENTS: dict[str, Callable[[Story, Machine], None]] = {
    "join": Story.join,
    "leave": Story.leave,
    "destroy": Story.destroy,
    "reinstall": Story.reinstall,
    "wipe": Story.wipe,
    "clone": Story.clone,
    "renumber": Story.renumber,
    "add-disk": Story.add_disk,
    "lose-disk": Story.lose_disk,
    "steal": Story.steal,
}
