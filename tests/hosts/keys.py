"""What happens to the disk key of a cluster: the operator introduces it, rotates it, loses it, and boots with another."""

import json
import re
from collections.abc import Callable
from random import Random

from cluster import Cluster
from machines import KEY_FILE, Machine, Rack
from operators.answer import Status, describe
from operators.finding import Finding, attempts

_DISK_KEY = ["holdfast", "admin", "disk-key"]
# Each of these would destroy the data of a server that only lacks its key.
_DESTRUCTIVE = re.compile(r"host remove|(metadata|storage) (replace|remove|restore)|--remove-disk|new-disk|data-loss")


def _has(status: Status, code: str) -> bool:
    return any(finding["code"] == code for finding in status["findings"])


class Keys:
    def __init__(self, rack: Rack, cluster: Cluster, random: Random) -> None:
        self._rack = rack
        self._cluster = cluster
        self._operator = cluster.operator
        self._random = random

    def new_key(self) -> str:
        return self._random.randbytes(32).hex()

    def convert(self, convert_last: Callable[[Machine], None] | None = None) -> None:
        """Encrypts a plain cluster, one host after the other. The last one may go another way."""
        if self._rack.key:
            return
        self._rack.key = self.new_key()
        self._operator.must(["holdfast", "admin", "upgrade", "finalize", "--yes"])
        for host in self._cluster.hosts:
            host.put_key(self._rack.key)
            self._operator.affected = host
            if convert_last and host is self._cluster.hosts[-1]:
                convert_last(host)
            else:
                self._operator.achieve(host, ["holdfast", "host", "update", f"--disk-key-file={KEY_FILE}"])
            if host is self._cluster.hosts[0]:
                self._operator.wait_for(lambda status: _has(status, "directory_plain"), "plain disks are no finding")
                self._refuse_plain_host()
                self._refuse_plain_disk(self._cluster.hosts[-1])
        if not convert_last:
            self.check()

    def _refuse_plain_host(self) -> None:
        stranger = self._rack.new_machine()
        stranger.switch_on()
        answer = stranger.run(["holdfast", "host", "join", self._operator.token(), f"--disk={stranger.disks[0]}"])
        if answer or "--disk-key-file" not in answer.errors:
            raise Finding("a host with plain disks is not refused", answer)
        stranger.destroy()

    def _refuse_plain_disk(self, unconverted: Machine) -> None:
        unconverted.add_disk()
        disk = unconverted.disks.pop()
        answer = unconverted.run(["holdfast", "host", "update", f"--disk={disk}"])
        if answer or "--disk-key-file" not in answer.errors or any(unconverted.outside(disk).iterdir()):
            raise Finding("a plain disk is not refused", answer)
        unconverted.outside(disk).rmdir()

    def convert_with_mishaps(self) -> None:
        """The last of three hosts has two disks."""

        def convert_last(host: Machine) -> None:
            self._refuse_plain_disk_without_leader(host)
            self._refuse_plain_metadata_server(host)
            self._convert_beside_locked_disk(host)

        self.convert(convert_last)
        self.check()

    def _refuse_plain_disk_without_leader(self, unconverted: Machine) -> None:
        others = self._operator.survivors()
        for host in others:
            host.switch_off()
        unit = f"holdfast-metadata@{unconverted.metadata_servers()[0]}"
        unconverted.run(["systemctl", "stop", unit])
        self._refuse_plain_disk(unconverted)
        # The agent may not have run since the conversion began. The host's own metadata server then knows of it.
        record = unconverted.directory / "system/etc/holdfast/host/record.json"
        record.write_text(json.dumps(json.loads(record.read_text()) | {"is_half_encrypted": False}))
        unconverted.run(["systemctl", "start", unit])
        self._refuse_plain_disk(unconverted)
        for host in others:
            host.switch_on()
        self._cluster.wait_until_healthy()

    def _refuse_plain_metadata_server(self, unconverted: Machine) -> None:
        [server] = unconverted.metadata_servers()
        self._operator.must(["holdfast", "admin", "metadata", "remove", server, "--yes"])
        for _ in attempts():
            answer = unconverted.run(["holdfast", "host", "update"])
            if set(unconverted.metadata_servers()) - {server}:
                raise Finding("a plain metadata server is not refused", answer)
            if not answer and "--disk-key-file" in answer.errors:
                break
        else:
            raise Finding("a host does not say that its new metadata server needs a key", answer)
        self._operator.wait_for(lambda status: "first convert" in describe(status), "status does not say so")

    def _convert_beside_locked_disk(self, host: Machine) -> None:
        """One disk is not mounted during the conversion. When it is back, the key file is gone."""
        self._cluster.take_down(host)
        shelf = host.take_out(host.disks[-1])
        host.switch_on()
        with_file = ["holdfast", "host", "update", f"--disk-key-file={KEY_FILE}"]
        self._operator.achieve(host, with_file)
        self._operator.wait_for(lambda status: host in self._operator.voters(status), "a converted host gets no vote")
        self._reboot(host, None, lambda: host.put_in(shelf, host.disks[-1]))
        self._operator.wait_for(lambda status: _has(status, "directory_locked"), "a locked disk is no finding")
        if not (answer := host.run(["holdfast", "host", "update", f"--disk-key-command=echo {self._rack.key}"])):
            raise Finding("a host with a locked and a plain disk takes no new key source", answer)
        host.put_key(self._rack.key)
        self._operator.achieve(host, with_file)

    def check(self) -> None:
        def is_encrypted(status: Status) -> bool:
            servers = {(it["role"], it["id"]) for it in status["directories"] if it["encryption"] == "fscrypt"}
            is_whole = len(servers) == len(status["metadata"]) + len(status["storage"])
            return is_whole and not _has(status, "directory_plain")

        self._operator.wait_for(is_encrypted, "status does not show every server as encrypted")

    def _fingerprints(self) -> set[str]:
        answer = self._operator.administer([*_DISK_KEY, "status", "--json"])
        return {key for directory in json.loads(answer.output) for key in directory["keys"]}

    def rotate(self, absent: Machine) -> None:
        """One host is off meanwhile, so the old key must stay until it is back."""
        old_keys, former = self._fingerprints(), self._rack.key
        self._cluster.take_down(absent)
        self._rack.key = self.new_key()
        for host in self._operator.survivors():
            host.put_key(self._rack.key, former)
        for words in [["rotate"], *(["retire", old] for old in old_keys)]:
            if answer := self._operator.administer([*_DISK_KEY, *words]):
                raise Finding(f"`disk-key {words[0]}` overlooks a host that is off", answer)
        absent.put_key(self._rack.key, former)
        absent.switch_on()
        self._cluster.wait_until_healthy()
        self._retire(old_keys)

    def rotate_beside_candidate(self, second: Machine) -> None:
        """On two hosts, the second one's metadata server has a directory, but the cluster does not list it yet."""

        def has_candidate(status: Status) -> bool:
            return [it["encryption"] for it in status["directories"] if it["role"] == "metadata"] == ["fscrypt"] * 2

        self._operator.wait_for(has_candidate, "status does not show a candidate's directory")
        old_keys, former = self._fingerprints(), self._rack.key
        self._rack.key = self.new_key()
        for host in self._cluster.hosts:
            host.put_key(self._rack.key, former)
        self._retire(old_keys)
        if not (answer := second.run(["holdfast", "host", "update"])):
            raise Finding("a retirement locks a candidate's directory", answer)

    def _retire(self, old_keys: set[str]) -> None:
        self._operator.must([*_DISK_KEY, "rotate"])
        for old in old_keys:
            self._operator.must([*_DISK_KEY, "retire", old])
        assert self._rack.key
        for host in self._cluster.hosts:
            host.put_key(self._rack.key)
        if self._fingerprints() & old_keys:
            raise Finding("a retired key still opens a directory")

    def lose(self, rebooted: Machine) -> None:
        """Every copy of the key is lost while the servers run. A new one must open the disks after a reboot."""
        for host in self._cluster.hosts:
            host.put_key(None)
        old_keys = self._fingerprints()
        self._operator.wait_for(lambda status: _has(status, "disk_key_lost"), "a lost key is no finding")
        label = ["holdfast", "host", "update", "--label=rack=lost"]
        if (answer := rebooted.run(label)) or "disk-key rotate" not in answer.errors:
            raise Finding("a host command restarts a server whose key is lost", answer)
        self._rack.key = self.new_key()
        for host in self._cluster.hosts:
            host.put_key(self._rack.key)
        self._retire(old_keys)
        self._reboot(rebooted, self._rack.key)
        self._cluster.wait_until_healthy()

    def lose_source(self, rebooted: Machine) -> None:
        """The key is lost, and its successor must come from another source."""
        old_keys = self._fingerprints()
        self._rack.key = self.new_key()
        for host in self._cluster.hosts:
            host.put_key(None)
            answer = host.run(["holdfast", "host", "update", f"--disk-key-command=echo {self._rack.key}"])
            if "disk-key rotate" not in answer.errors:
                raise Finding("a host does not say how its new key source takes effect", answer)
        self._retire(old_keys)
        self._reboot(rebooted, None)
        self._cluster.wait_until_healthy()
        for host in self._cluster.hosts:
            host.put_key(self._rack.key)
            self._operator.achieve(host, ["holdfast", "host", "update", f"--disk-key-file={KEY_FILE}"])
            self._cluster.wait_until_healthy()

    def _reboot(self, host: Machine, key: str | None, meanwhile: Callable[[], None] = lambda: None) -> None:
        stores = host.encrypted_stores()
        self._cluster.take_down(host)
        host.forget_keys(stores)
        host.put_key(key)
        meanwhile()
        host.switch_on()

    def boot_with_wrong(self, host: Machine) -> None:
        """The host boots with another key, or none. Nothing may take its disks for blank."""
        needed = self._fingerprints()
        self._reboot(host, self._random.choice([self.new_key(), None]))

        def is_explained(status: Status) -> bool:
            text = describe(status)
            return (
                _has(status, "directory_locked")
                and any(key in text for key in needed)
                and not _DESTRUCTIVE.search(text)
            )

        self._operator.wait_for(is_explained, "status does not name the missing key, or advises destroying data")
        if answer := host.run(["holdfast", "host", "join", self._operator.token(), *host.disk_options()]):
            raise Finding("a host joins with disks that it cannot open", answer)
        host.put_key(self._rack.key)
        self._cluster.wait_until_healthy()


KEY_EVENTS: dict[str, Callable[[Keys, Machine], None]] = {
    "rotate-key": Keys.rotate,
    "lose-key": Keys.lose,
    "lose-source": Keys.lose_source,
    "wrong-key": Keys.boot_with_wrong,
}
