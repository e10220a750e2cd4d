"""Machines on a private switch. Each has its own network, processes, name, /etc, /var/lib and disks below /srv."""

import contextlib
import fcntl
import os
import re
import shlex
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

from operators.answer import Answer
from operators.finding import PATIENCE_SECONDS, Finding

_ENVIRONMENT = {"PATH": "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOLDFAST_LOG_FORMAT": "text"}
_UNSHARE = ["setpriv", "--pdeathsig=KILL", "unshare", "--net"]
KEY_FILE = "/etc/disk.key"
_SERVERS_GROUP = 900
# From <linux/fscrypt.h>.
_GET_POLICY_EX = 0xC0096616
_REMOVE_KEY_ALL_USERS = 0xC0406619


def _configure_network(process: int, *commands: str) -> None:
    batch = ["nsenter", f"--target={process}", "--net", "ip", "-batch", "-"]
    subprocess.run(batch, input="\n".join(commands), text=True, check=True, env=_ENVIRONMENT)


class Rack:
    """The switch, all machines, and a transcript of every command."""

    def __init__(self, binary: Path, directory: Path) -> None:
        # What a machine runs from its next boot.
        self.binary = binary
        self.directory = directory
        # The disk key that a new system gets.
        self.key: str | None = None
        self._machines: list[Machine] = []
        self._began = time.monotonic()
        self._addresses = 0
        self._mount_points = 0
        # The third byte of all addresses.
        self.network = 0
        self.note(f"testing {binary}")
        self.switch = subprocess.Popen([*_UNSHARE, "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        assert self.switch.stdout and self.switch.stdout.readline(), "cannot make a network namespace"
        _configure_network(self.switch.pid, "link add switch up type bridge")

    def new_address(self) -> str:
        self._addresses += 1
        return f"10.9.{self.network}.{self._addresses}"

    def new_mount_point(self) -> str:
        self._mount_points += 1
        return f"/srv/disk{self._mount_points}"

    def new_machine(self) -> "Machine":
        """A machine with a new system and one empty disk. It is switched off."""
        machine = Machine(self, f"node-{len(self._machines) + 1}")
        self._machines.append(machine)
        return machine

    def note(self, text: str) -> None:
        brief = re.sub(r"holdfast1_[\w-]+", "holdfast1_...", text)
        with open(self.directory / "transcript.log", "a") as transcript:
            print(f"[{time.monotonic() - self._began:5.1f}] {brief}", file=transcript)

    def save_logs(self, target: Path) -> None:
        shutil.rmtree(target, ignore_errors=True)
        for machine in self._machines:
            shutil.copytree(machine.directory / "log", target / machine.directory.name)
        shutil.copy(self.directory / "transcript.log", target)

    def close(self) -> None:
        for machine in self._machines:
            machine.switch_off()
        self.switch.kill()
        self.switch.wait()


def _is_locked(file: Path) -> bool:
    with open(file, "rb") as opened:
        try:
            fcntl.flock(opened, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _ioctl(directory: Path, request: int, argument: bytearray) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.ioctl(descriptor, request, argument)
    finally:
        os.close(descriptor)


class Machine:
    def __init__(self, rack: Rack, name: str) -> None:
        self.name = name
        self.address = rack.new_address()
        self.directory = rack.directory / name
        self.disks: list[str] = []
        self._rack = rack
        self._unshare: subprocess.Popen[bytes] | None = None
        self._init = 0
        (self.directory / "log").mkdir(parents=True)
        self.install_system()
        self.add_disk()

    def install_system(self) -> None:
        """Replaces everything but the data disks."""
        system = self.directory / "system"
        shutil.rmtree(system, ignore_errors=True)
        (system / "lib").mkdir(parents=True)
        (system / "etc").mkdir()
        files = {
            "hostname": self.name,
            "machine-id": uuid.uuid4().hex,
            "passwd": "root:x:0:0::/run:/bin/sh\nholdfast:x:900:900::/:/bin/false",
            "group": "root:x:0:\nholdfast:x:900:",
        }
        for name, text in files.items():
            (system / "etc" / name).write_text(f"{text}\n")
        shutil.copy("/etc/ld.so.cache", system / "etc")
        if self._rack.key:
            # Only root may read it, until `holdfast host` changes that.
            (system / KEY_FILE[1:]).touch(0o600)
            (system / KEY_FILE[1:]).write_text(f"{self._rack.key}\n")

    def take_system_snapshot(self) -> None:
        """The machine must be off. The snapshot has only the metadata servers' directories, which must be plain."""
        for data in self.directory.glob("system/lib/holdfast/metadata-*"):
            subprocess.run(["cp", "-a", "--sparse=always", data, self.directory / f"snapshot-{data.name}"], check=True)

    def roll_back_system(self) -> None:
        for snapshot in self.directory.glob("snapshot-*"):
            data = self.directory / "system/lib/holdfast" / snapshot.name.removeprefix("snapshot-")
            shutil.rmtree(data)
            snapshot.rename(data)

    def put_key(self, key: str | None, former: str | None = None) -> None:
        for suffix, text in (("", key), (".old", former)):
            file = self.directory / f"system{KEY_FILE}{suffix}"
            if text:
                new = file.with_name("new")
                new.touch(0o640)
                new.write_text(text)
                os.chown(new, 0, _SERVERS_GROUP)
                new.rename(file)
            else:
                file.unlink(missing_ok=True)

    def encrypted_stores(self) -> list[Path]:
        """Those that its running servers use."""
        stores = [*self.directory.glob("disks/*/*/encrypted"), *self.directory.glob("system/lib/holdfast/*/encrypted")]
        return [store for store in stores if _is_locked(store.with_name(".lock"))]

    def forget_keys(self, stores: list[Path]) -> None:
        """Does what a reboot does to the kernel's keys. The machines share one kernel."""
        for store in stores:
            policy = bytearray(struct.pack("Q24x", 24))
            _ioctl(store, _GET_POLICY_EX, policy)
            _ioctl(store.parent, _REMOVE_KEY_ALL_USERS, bytearray(struct.pack("II32s24x", 2, 0, bytes(policy[16:]))))

    def copy_from(self, original: "Machine") -> None:
        """Takes all that a clone of a virtual machine would, also the machine id. Only the name and address differ."""
        self.destroy()
        sources = [original.directory / part for part in ("system", "disks")]
        subprocess.run(["cp", "-a", "--sparse=always", *sources, self.directory], check=True)
        (self.directory / "system/etc/hostname").write_text(f"{self.name}\n")
        self.disks = list(original.disks)

    def outside(self, disk: str) -> Path:
        """Where the test sees a disk."""
        return self.directory / "disks" / Path(disk).name

    def add_disk(self) -> None:
        self.disks.append(self._rack.new_mount_point())
        self.outside(self.disks[-1]).mkdir(parents=True)

    def disk_options(self) -> list[str]:
        return [f"--disk={disk}" for disk in self.disks] + self.key_options()

    def key_options(self) -> list[str]:
        return [f"--disk-key-file={KEY_FILE}"] if self._rack.key else []

    def unused_stores(self) -> list[str]:
        """The directories on its disks that hold the data of a storage node which does not run."""
        stores = [(disk, file.parent) for disk in self.disks for file in self.outside(disk).glob("*/identity")]
        return [f"{disk}/{store.name}" for disk, store in stores if not _is_locked(store / ".lock")]

    @contextlib.contextmanager
    def copies_of(self, other: "Machine", stores: list[str]) -> Iterator[list[str]]:
        """Yields the paths at which this machine has copies of another's directories."""
        copies = [f"log/copy-{number}" for number in range(len(stores))]
        for store, copy in zip(map(Path, stores), copies, strict=True):
            source = other.outside(str(store.parent)) / store.name
            subprocess.run(["cp", "-a", "--sparse=always", source, self.directory / copy], check=True)
        try:
            yield [f"/var/{copy}" for copy in copies]
        finally:
            for copy in copies:
                shutil.rmtree(self.directory / copy)

    def take_out(self, disk: str) -> Path:
        """Leaves an empty mount point, and returns where the disk now lies."""
        shelf = Path(tempfile.mkdtemp(dir=self._rack.directory)) / "disk"
        self.outside(disk).rename(shelf)
        self.outside(disk).mkdir()
        return shelf

    def put_in(self, shelf: Path, disk: str | None = None) -> None:
        """Mounts a disk at a new path, or over what lies at one of the machine's."""
        if disk is None:
            self.add_disk()
        target = self.outside(disk or self.disks[-1])
        shutil.rmtree(target)
        shelf.rename(target)

    def has_server(self, role: str, name: str) -> bool:
        if role == "host" and name in (self.name, self.address):
            return True
        server = f"{'storage' if role == 'host' else role}-{name}"
        return (self.directory / "system/etc/holdfast" / server / "config.toml").exists()

    def metadata_servers(self) -> list[str]:
        """The ids of those that have a configuration here."""
        configs = self.directory.glob("system/etc/holdfast/metadata-*/config.toml")
        return [config.parent.name.removeprefix("metadata-") for config in configs]

    def empty_disk(self, disk: str) -> None:
        shutil.rmtree(self.outside(disk))
        self.outside(disk).mkdir()

    def lose_metadata(self) -> None:
        for data in self.directory.glob("system/lib/holdfast/metadata-*"):
            shutil.rmtree(data)

    def destroy(self) -> None:
        self.switch_off()
        for part in ("system", "disks"):
            shutil.rmtree(self.directory / part)

    def is_on(self) -> bool:
        return self._unshare is not None

    def switch_on(self) -> None:
        namespaces = [*_UNSHARE, "--mount", "--uts", "--pid", "--kill-child"]
        init = [sys.executable, "-IS", str(Path(__file__).resolve().with_name("init.py")), str(self._rack.binary)]
        with open(self.directory / "log/init.log", "ab") as log:
            unshare = subprocess.Popen(
                [*namespaces, *init],
                cwd=self.directory,
                env=_ENVIRONMENT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                process_group=0,
            )
        assert unshare.stdin and unshare.stdout
        announced = unshare.stdout.readline()
        assert announced, f"{self.name} does not boot: {Path(log.name).read_text()}"
        self._init = int(announced)
        self._unshare = unshare
        cable = f"link add {self.name} up master switch type veth peer name eth0 netns {self._init}"
        _configure_network(self._rack.switch.pid, cable)
        # The same address keeps its hardware address, so that no neighbour has a stale one.
        hardware = "02:00:" + ":".join(f"{int(part):02x}" for part in self.address.split("."))
        links = ["link set lo up", f"link set eth0 address {hardware} up"]
        _configure_network(self._init, *links, f"address add {self.address}/24 dev eth0")
        unshare.stdin.close()

    def switch_off(self) -> None:
        """Pulls the cable first, so that the other machines get no sign of the end."""
        if self._unshare:
            if self._rack.switch.poll() is None:
                _configure_network(self._rack.switch.pid, f"link delete {self.name}")
            os.kill(self._init, signal.SIGKILL)
            self._unshare.wait()
            self._unshare = None

    def _start(self, words: list[str]) -> subprocess.Popen[str]:
        assert self._unshare, f"{self.name} is switched off"
        return subprocess.Popen(
            ["nsenter", f"--target={self._init}", "--net", "--mount", "--uts", "--pid", *words],
            env=_ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            process_group=0,
        )

    def ask(self, words: list[str], seconds: float = PATIENCE_SECONDS) -> Answer:
        """Runs a command as root, and kills it after `seconds`."""
        process = self._start(["timeout", "--foreground", "--signal=KILL", f"{seconds:.3f}", *words])
        try:
            output, errors = process.communicate(timeout=max(seconds + 10, PATIENCE_SECONDS))
        except subprocess.TimeoutExpired:
            raise Finding(f"a process of `{shlex.join(words[:2])}` hangs on {self.name}") from None
        return Answer(process.returncode, output, errors)

    def run(self, words: list[str]) -> Answer:
        """Runs a command that must end by itself, and records it."""
        self._rack.note(f"{self.name}# {shlex.join(words)}")
        answer = self.ask(words)
        self._rack.note(f"exit status {answer.code}\n{answer}".strip())
        if answer.code == 128 + signal.SIGKILL:
            raise Finding(f"`{shlex.join(words[:3])}` does not end on {self.name}\n{answer}")
        return answer

    def interrupt(self, words: list[str], seconds: float) -> Answer:
        self._rack.note(f"{self.name}# {shlex.join(words)}    # killed after {seconds:.2f} s")
        answer = self.ask(words, seconds)
        self._rack.note(f"exit status {answer.code}\n{answer}".strip())
        return answer
