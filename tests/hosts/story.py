"""What happens to the hosts of one seed. The shared check follows each event, or two that come in a row.

The seed fixes the events, their hosts and the times of the interruptions. The processes' own timing still varies.
"""

import shutil
import time
from collections.abc import Callable
from pathlib import Path
from random import Random

from cluster import HOSTS_MIN, Cluster
from files import MAIN, SCRATCH, mount
from keys import KEY_EVENTS, Keys
from machines import Machine, Rack
from operators.answer import Status, describe
from operators.finding import Finding, attempts
from reports import METRICS_PORT, check_metrics, check_names
from system_disks import lose_all_systems, roll_back_all_systems

from admin import token_in

HOSTS_MAX = 5
# Never drawn: a disk dies on the last plain host. Its replacement needs the key, which must not wait for the disk.
CONVERT_WITHOUT_DISK = "convert-without-disk"
# Never drawn: the last plain host loses its leader, its vote, a disk and its key.
CONVERT_WITH_MISHAPS = "convert-with-mishaps"
_METADATA_PORT = 4100
_FIREWALL = f"""add table inet wall
add chain inet wall in {{ type filter hook input priority 0; }}
add rule inet wall in udp dport {_METADATA_PORT} drop"""
# How long a host that was given up runs before the operator notices it.
_UNNOTICED_SECONDS = 10


class Story:
    def __init__(self, rack: Rack, seed: int, has_keys: bool) -> None:
        self._rack = rack
        self._random = Random(seed)
        self._cluster = Cluster(rack, seed)
        self._hosts = self._cluster.hosts
        self._operator = self._cluster.operator
        self._files = self._cluster.files
        self._check = self._cluster.check
        self._is_checked = True
        self._keys = Keys(rack, self._cluster, self._random)
        # Each event of a key is drawn twice as often as another.
        self._events = [*EVENTS, *KEY_EVENTS, *KEY_EVENTS] if has_keys else list(EVENTS)

    def begin_encrypted(self) -> None:
        self._rack.key = self._keys.new_key()

    def found(self, has_firewall: bool, prefers_first: bool) -> None:
        """Sets up three hosts. With a firewall, the third lets no UDP in until status names its port."""
        first, second, third = (self._new_machine() for _ in range(HOSTS_MIN))
        self._draw_interruption()
        created = self._operator.achieve(first, ["holdfast", "host", "create", "--groups=8", *first.disk_options()])
        if "Mount that disk" in created.errors:
            raise Finding("a new host takes its empty disk for one that is not mounted", created)
        self._hosts.append(first)
        self._operator.preferred = first if prefers_first else None
        self._draw_interruption()
        self._admit(second)
        if self._rack.key:
            self._keys.rotate_beside_candidate(second)
            third.put_key(self._rack.key)
        if has_firewall:
            assert third.run(["nft", _FIREWALL]), "cannot set up a firewall"
        self._admit(third)
        if has_firewall:

            def blames_third(status: Status) -> bool:
                words = (third.name, f"{third.address}:{_METADATA_PORT}")
                return not status["healthy"] and all(word in describe(status) for word in words)

            self._operator.wait_for(blames_third, "with one voter, status is healthy or does not name the closed port")
            third.run(["nft", "delete table inet wall"])
        self._cluster.wait_until_healthy()

    def add_volume_with_one_replica(self) -> None:
        self._operator.must(["holdfast", "admin", "volume", "create", SCRATCH, "--replicas=1"])
        self._files.volumes.append(SCRATCH)

    def write_first_files(self) -> None:
        self._check.run()

    def upgrade(self, binary: Path) -> None:
        """Restarts all hosts with another program, and does not finalize."""
        self._rack.note(f"EVENT upgrade to {binary}")
        self._rack.binary = binary
        self._cluster.restart_all(lambda _: None)
        self._cluster.wait_until_healthy()

    def step(self, event: str | None, position: int | None, is_hasty: bool | None) -> None:
        """Lets an event happen to the host at a position, counted from 1 by age. Draws what is not given.

        After a hasty event, the next one comes as soon as three hosts vote, whatever the state of the data.
        """
        impossible = {HOSTS_MIN: {"leave"}, HOSTS_MAX: {"join", "clone", "steal", "host-returns"}}
        event = event or self._random.choice(
            [name for name in self._events if name not in impossible.get(len(self._hosts), ())]
        )
        # The oldest host is the likeliest to be special.
        host = self._hosts[position - 1] if position else self._random.choice([self._hosts[0], *self._hosts])
        if is_hasty is None:
            is_hasty = self._random.random() < 0.3 and self._is_checked
            self._cluster.is_doubted = self._random.random() < 0.2 and not is_hasty
        if event in _NEED_WHOLE_CLUSTER | set(KEY_EVENTS) and not self._is_checked:
            self._settle()
        self._rack.note(f"EVENT {event}: {host.name}, one of {len(self._hosts)} hosts")
        self._operator.affected = host
        self._draw_interruption()
        if event in KEY_EVENTS:
            self._keys.convert()
            self._operator.affected = host
            KEY_EVENTS[event](self._keys, host)
        elif event == CONVERT_WITHOUT_DISK:
            self._keys.convert(self.lose_disk)
        elif event == CONVERT_WITH_MISHAPS:
            self.add_disk(self._hosts[-1])
            self._cluster.wait_until_healthy()
            self._keys.convert_with_mishaps()
        else:
            EVENTS[event](self, host)
        if is_hasty and not self._operator.finder:
            self._is_checked = False
            self._check.follow_advice(self._lack_of_voters)
        else:
            self._settle()

    def finish(self) -> None:
        """Finalizes, and opens one host's metrics. Then every host must mount, and the cluster must describe them all."""
        if not self._is_checked:
            self._settle()
        self._operator.must(["holdfast", "admin", "upgrade", "finalize", "--yes"])
        scraped = self._operator.affected = self._random.choice(self._hosts)
        self._operator.achieve(scraped, ["holdfast", "host", "update", f"--metrics-port={METRICS_PORT}"])
        self._cluster.wait_until_healthy()
        for host in self._hosts:
            self._files.add_and_read(host, MAIN)
        self._check.run()
        check_metrics(self._hosts, scraped)
        check_names(self._hosts)
        if self._rack.key:
            self._keys.check()

    def _lack_of_voters(self, status: Status) -> str:
        return "" if len(self._operator.voters(status)) >= HOSTS_MIN else "the cluster does not get three voters"

    def _lost_files(self) -> list[str]:
        return sorted(path for path, contents in self._check.run().items() if contents is None)

    def _settle(self) -> None:
        """Runs the check, which also writes new files, and removes those that are lost for good."""
        if lost := self._lost_files():
            self._rack.note(f"the operator removes the lost files {lost}")
            self._files.remove(self._cluster.user(), lost)
            self._check.run()
        self._operator.finder = None
        self._is_checked = True

    def _draw_interruption(self) -> None:
        # From 10 ms to 3 s: a command changes its files early, and then mostly waits.
        seconds = 10 ** self._random.uniform(-2, 0.5)
        self._operator.interruption = seconds if self._random.random() < 0.5 else None

    def _toss(self) -> bool:
        return self._random.random() < 0.5

    def _new_machine(self, address: str | None = None) -> Machine:
        machine = self._rack.new_machine()
        machine.address = address or machine.address
        machine.switch_on()
        return machine

    def _admit(self, machine: Machine, *options: str) -> None:
        self._operator.affected = machine
        self._operator.join(machine, *options)
        self._hosts.append(machine)

    def _lose_disks(self, host: Machine) -> list[object]:
        return [self._check.lose_disk(host.outside(disk)) for disk in host.disks]

    def _write_off(self, host: Machine) -> None:
        """Does what status advises about a machine that seems gone for good, until it asks only for a new one."""
        self._hosts.remove(host)

        def complain(status: Status) -> str:
            text = describe(status)
            is_done = "host remove" not in text and (len(self._hosts) >= HOSTS_MIN or "host token" in text)
            return "" if is_done else "status names no command that removes a lost host, or not what follows"

        self._check.follow_advice(complain)

    def join(self, _: Machine) -> None:
        self._admit(self._new_machine())

    def leave(self, host: Machine) -> None:
        self._operator.achieve(host, ["holdfast", "host", "leave"])
        self._hosts.remove(host)
        if host is not self._operator.preferred:
            host.destroy()

    def destroy(self, host: Machine) -> None:
        """The host is gone for good. If too few remain, an empty machine takes its place, and perhaps its address."""
        self._cluster.take_down(host)
        self._lose_disks(host)
        host.destroy()
        self._write_off(host)
        if len(self._hosts) < HOSTS_MIN:
            self._admit(self._new_machine(self._random.choice([host.address, None])))

    def host_returns(self, host: Machine) -> None:
        """The host seems dead, is removed, and is perhaps replaced. Then somebody repairs it and switches it on."""
        self._cluster.take_down(host)
        tickets = self._lose_disks(host)
        self._write_off(host)
        if len(self._hosts) < HOSTS_MIN and self._toss():
            self._admit(self._new_machine())
        if len(self._hosts) >= HOSTS_MIN:
            self._go_on_without_lost_files()
        self._rack.note(f"{host.name} returns")
        host.switch_on()
        noticed = time.monotonic() + _UNNOTICED_SECONDS
        for _ in attempts():
            self._check.status()
            if time.monotonic() > noticed:
                break
        for ticket in tickets:
            self._check.regain_disk(ticket)
        self._operator.finder = host
        self._admit(host)

    def _go_on_without_lost_files(self) -> None:
        """One lost file gets new contents, which the disk must not undo when it returns."""
        for path in self._lost_files()[:1]:
            self._files.overwrite(self._cluster.user(), path)

    def reinstall(self, host: Machine) -> None:
        """The host gets a new system, and keeps its data disks."""
        self._cluster.take_down(host)
        host.install_system()
        host.switch_on()
        self._operator.join(host)

    def forget_disks(self, host: Machine) -> None:
        """The host gets a new system, and joins before its disks are mounted. Then it gets them, and joins again."""
        self._cluster.take_down(host)
        host.install_system()
        shelves = {disk: host.take_out(disk) for disk in host.disks}
        host.switch_on()
        if host.run(["holdfast", "host", "join", self._operator.token(), *host.disk_options()]):
            self._check.follow_advice(self._lack_of_voters)
            self._cluster.take_down(host)
        host.switch_off()
        for disk, shelf in shelves.items():
            host.put_in(shelf, disk)
        host.switch_on()
        self._operator.join(host)

    def wipe(self, host: Machine) -> None:
        """The host gets a new system and empty disks."""
        self._cluster.take_down(host)
        self._lose_disks(host)
        for disk in host.disks:
            host.empty_disk(disk)
        host.install_system()
        host.switch_on()
        self._operator.join(host)

    def clone(self, host: Machine) -> None:
        """A copy of the host boots at another address, and is to become a further host."""
        self._cluster.take_down(host)
        clone = self._rack.new_machine()
        clone.copy_from(host)
        host.switch_on()
        self._cluster.wait_until_healthy()
        clone.switch_on()
        self._admit(clone, *self._address_option(clone))

    def renumber(self, host: Machine) -> None:
        self._cluster.take_down(host)
        host.address = self._rack.new_address()
        host.switch_on()
        self._operator.join(host, *self._address_option(host))

    def _address_option(self, host: Machine) -> list[str]:
        return [f"--address={host.address}"] if self._toss() else []

    def renumber_all(self, _: Machine) -> None:
        """All hosts boot in another network, and perhaps keep the last part of their addresses."""
        self._operator.moved = {host.address: host for host in self._hosts}
        self._rack.network += 1
        keeps_last_part = self._toss()

        def move(host: Machine) -> None:
            network, _, last = self._rack.new_address().rpartition(".")
            host.address = f"{network}.{host.address.rpartition('.')[2] if keeps_last_part else last}"

        self._cluster.restart_all(move)
        for host in self._random.sample(self._hosts, len(self._hosts)):
            self._operator.achieve(host, ["holdfast", "host", "update"])

    def add_disk(self, host: Machine) -> None:
        host.add_disk()
        self._operator.join(host)

    def lose_disk(self, host: Machine) -> None:
        self._replace_disk(host)

    def _replace_disk(self, host: Machine) -> tuple[Path, object]:
        """A disk dies. If it was the host's only one, an empty one takes its place. Returns the disk and its ticket."""
        self._cluster.take_down(host)
        disk = self._random.choice(host.disks)
        ticket = self._check.lose_disk(host.outside(disk))
        shelf = host.take_out(disk)
        host.switch_on()
        if len(host.disks) > 1:
            host.disks.remove(disk)
            self._operator.achieve(host, ["holdfast", "host", "update", f"--remove-disk={disk}"])
        else:
            self._operator.join(host)
        return shelf, ticket

    def disk_returns(self, host: Machine) -> None:
        """A disk seems dead, and its data is given up. Then it works again, and is mounted beside the host's others."""
        shelf, ticket = self._replace_disk(host)
        self._go_on_without_lost_files()
        host.put_in(shelf)
        self._check.regain_disk(ticket)
        self._operator.finder = host
        disk = host.disks[-1]
        if answer := host.run(["holdfast", "host", "update", f"--disk={disk}"]):
            return
        if f"salvage --disk {disk}" not in answer.errors:
            raise Finding("a disk is refused without a way to its data", answer)
        # It is a second copy of a disk that the node has. The operator puts it away once it is not needed.
        self._settle()
        host.take_out(disk)
        host.disks.remove(disk)

    def move_disk(self, host: Machine) -> None:
        """A disk is mounted at another path."""
        self._cluster.take_down(host)
        disk = self._random.choice(host.disks)
        host.disks.remove(disk)
        host.put_in(host.take_out(disk))
        host.switch_on()
        self._operator.achieve(host, ["holdfast", "host", "update", f"--disk={host.disks[-1]}"])

    def transplant(self, host: Machine) -> None:
        """The machine dies. Its disks go into a new one, with another name, address and paths."""
        self._cluster.take_down(host)
        heir = self._rack.new_machine()
        heir.disks.clear()
        for disk in host.disks:
            heir.put_in(host.take_out(disk))
        self._hosts.remove(host)
        host.destroy()
        heir.switch_on()
        self._admit(heir)

    def restore(self, host: Machine) -> None:
        """All metadata is lost, perhaps with all systems. The data disks remain, and a backup from before a removal."""
        backup = "log/metadata.bak"
        voter = self._operator.voters(self._operator.status())[0]
        if not (answer := voter.run(["holdfast", "admin", "metadata", "backup", f"/var/{backup}"])):
            raise Finding("`metadata backup` fails", answer)
        shutil.move(voter.directory / backup, host.directory / backup)
        removed = self._files.remove(host, self._random.sample(sorted(self._files.synced), 3))
        self._cluster.restart_all(Machine.install_system if self._toss() else Machine.lose_metadata)
        self._files.synced |= removed
        restored = self._operator.achieve(host, ["holdfast", "host", "restore", f"/var/{backup}", *host.disk_options()])
        (host.directory / backup).unlink()
        for other in self._hosts:
            if other is not host:
                self._operator.join(other, token=token_in(restored))

    def lose_systems(self, host: Machine) -> None:
        lose_all_systems(self._cluster, host, self._random)

    def roll_back_systems(self, host: Machine) -> None:
        # A copy of files cannot stand in for the snapshot of an encrypted directory.
        event = lose_all_systems if self._rack.key else roll_back_all_systems
        event(self._cluster, host, self._random)

    def steal(self, _: Machine) -> None:
        """A host that only mounts is stolen, and the operator revokes the credential that it got."""

        def credentials() -> set[str]:
            answer = self._operator.administer(["holdfast", "admin", "credential", "list", "--json"])
            return {credential["name"] for credential in (answer.json if answer else [])}

        before = credentials()
        stolen = self._new_machine()
        self._operator.achieve(stolen, ["holdfast", "host", "join", self._operator.token(), "--client"])
        self._files.add_and_read(stolen, MAIN)
        for name in sorted(credentials() - before) or ["client-1"]:
            self._operator.administer(["holdfast", "admin", "credential", "revoke", name])
        if mount(stolen):
            raise Finding("a host mounts after its credential was revoked")
        stolen.destroy()


EVENTS: dict[str, Callable[[Story, Machine], None]] = {
    "join": Story.join,
    "leave": Story.leave,
    "destroy": Story.destroy,
    "host-returns": Story.host_returns,
    "reinstall": Story.reinstall,
    "forget-disks": Story.forget_disks,
    "wipe": Story.wipe,
    "clone": Story.clone,
    "renumber": Story.renumber,
    "renumber-all": Story.renumber_all,
    "add-disk": Story.add_disk,
    "lose-disk": Story.lose_disk,
    "disk-returns": Story.disk_returns,
    "move-disk": Story.move_disk,
    "transplant": Story.transplant,
    "restore": Story.restore,
    "steal": Story.steal,
    "lose-systems": Story.lose_systems,
    "roll-back-systems": Story.roll_back_systems,
}
# These wait for health themselves, or use all volumes, before their first command.
_NEED_WHOLE_CLUSTER = {"clone", "leave", "lose-systems", "restore", "roll-back-systems", "steal"}
