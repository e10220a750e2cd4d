"""The disk cache, on an ext4 image, beside a cluster of one metadata server and one storage node on "another host".

Run it as root, with the program to test and optionally the names of some scenes.
"""

import contextlib
import ctypes
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request
import zlib
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parents[1])]

from operators.finding import attempts
from operators.images import Image

BINARY = str(Path(sys.argv[1]).resolve())
MIB = 1 << 20
FIFREEZE, FITHAW = 0xC0045877, 0xC0045878
FAN_CLOEXEC, FAN_CLASS_CONTENT, FAN_MARK_ADD_MOUNT, FAN_ACCESS_PERM = 0x1, 0x4, 0x11, 0x20000
FAN_ONDIR = 0x40000000
# A mount recognizes the storage nodes of its host by the boot id.
ELSEWHERE = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"')


def holdfast(*words):
    return subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True, timeout=120, check=False)


def must(*words):
    answer = holdfast(*words)
    assert answer.returncode == 0, answer
    return answer.stdout


def refused(reason, *words):
    answer = holdfast(*words)
    assert answer.returncode != 0 and reason in answer.stderr, (reason, answer)


def until(what, condition):
    assert any(condition() for _ in attempts(0.02)), f"waited in vain for {what}"


def self_checked(size):
    """Random blocks that all have the same CRC."""
    bodies = (os.urandom(4092) for _ in range(size // 4096))
    return b"".join(body + zlib.crc32(body).to_bytes(4, "little") for body in bodies)


@contextlib.contextmanager
def reads_held(point, events=FAN_ACCESS_PERM):
    """Makes each read of a file in this mount wait for a permission that never comes, as on a hung disk."""
    libc = ctypes.CDLL(None, use_errno=True)
    group = libc.fanotify_init(FAN_CLASS_CONTENT | FAN_CLOEXEC, os.O_RDONLY)
    assert group >= 0, os.strerror(ctypes.get_errno())
    try:
        assert libc.fanotify_mark(group, FAN_MARK_ADD_MOUNT, ctypes.c_uint64(events), -1, bytes(point)) == 0
        yield
    finally:
        os.close(group)


class Host:
    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        must("init", folder / "cluster", "--metadata=1", "--storage=1", "--replicas=1", "--groups=4")
        os.environ["HOLDFAST_CLUSTER"] = str(folder / "cluster/cluster.toml")
        self.keys = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        os.environ["HOLDFAST_DISK_CACHE_KEY_DIR"] = str(self.keys)
        os.environ["XDG_STATE_HOME"] = str(folder)
        (folder / "boot").write_text("another\n")
        self.servers = {}
        self.mount = None
        self.start_servers()
        self.disk = stack.enter_context(Image(folder / "disk", "96M", can_encrypt=False).mounted())
        self.cache = self.disk.point / "cache"

    def start(self, name, *command):
        with open(self.folder / f"{name}.log", "wb") as log:
            process = subprocess.Popen(["setpriv", "--pdeathsig=KILL", *command], stdout=log, stderr=log)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def config(self, name):
        return self.folder / f"cluster/{name}-1/config.toml"

    def start_servers(self):
        for name in ("metadata", "storage"):
            command = [*ELSEWHERE, self.folder / "boot", BINARY, name, f"--config={self.config(name)}"]
            self.servers[name] = self.start(name, *command)
            until(name, lambda name=name: "ready role" in (self.folder / f"{name}.log").read_text())
        until("a healthy cluster", lambda: holdfast("admin", "status").returncode == 0)

    @contextlib.contextmanager
    def mounted(self, volume="main", size="64M", name="mnt"):
        """A new mount. Without a `size`, it has no disk cache."""
        point = self.folder / name
        point.mkdir(exist_ok=True)
        options = ["-o", f"disk_cache={self.cache},disk_cache_size={size}"] if size else []
        self.mount = self.start(name, BINARY, "mount", volume, point, "-o", "quarantine=off", *options)
        try:
            until("the mount", lambda: re.search("^ready", (self.folder / f"{name}.log").read_text(), re.MULTILINE))
            yield point
            subprocess.run(["umount", point], check=True, timeout=60)
        except BaseException:
            subprocess.run(["umount", "--force", "--lazy", point], check=False)
            raise

    def metric(self, name):
        address = re.search(r"^ready.*telemetry=(\S+)", (self.folder / "mnt.log").read_text(), re.MULTILINE)[1]
        url = f"http://{address.removeprefix('http://')}/metrics"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as page:
            line = re.search(rf"^holdfast_client_disk_cache_{re.escape(name)} (\d+)", page.read().decode(), re.MULTILINE)
        return int(line[1])

    def write(self, **files):
        with self.mounted(size=None) as point:
            for name, content in files.items():
                (point / name).write_bytes(content)

    def fetched(self, name, content, **how):
        """Reads a file in a new mount. Returns the bytes that came over the network."""
        with self.mounted(**how) as point:
            assert (point / name).read_bytes() == content, f"{name} has wrong bytes"
            fetched = self.metric('read_bytes_total{result="miss"}')
        # Without a loop device, `umount` does not wait for the last fills.
        self.mount.wait(60)
        return fetched

    def entries(self):
        return sorted(self.cache.glob("holdfast-chunks/??/*"))

    def used_bytes(self):
        return sum(path.stat().st_blocks * 512 for path in self.cache.rglob("*"))


def new_mounts_read_from_the_cache_and_never_old_or_damaged_bytes(host):
    first = self_checked(10 * MIB) + b"tail"
    host.write(model=first)
    assert [host.fetched("model", first) for _ in range(2)] == [len(first), 0]
    assert all(path.stat().st_mode & 0o077 == 0 for path in [host.cache, *host.cache.rglob("*")])

    must("snapshot", "create", "main@before")
    must("volume", "create", "clone", "--from", "main@before")
    must("volume", "browse-snapshots", "main", "on")
    assert [host.fetched("model", first, volume=volume) for volume in ("main@before", "clone")] == [0, 0]
    assert host.fetched(".snapshots/before/model", first) == 0

    with host.mounted(size=None) as point, open(point / "model", "r+b") as file:
        file.write(self_checked(3 * MIB))
        file.truncate(9 * MIB + 5)
        os.pwrite(file.fileno(), b"after a hole", 13 * MIB)
        file.seek(0)
        second = file.read()
    assert 0 < host.fetched("model", second) <= len(second) - 4 * MIB, "only the second chunk is unchanged"
    assert host.fetched("model", second) == 0
    host.fetched("model", first, volume="clone")
    host.fetched("model", second)

    flipped, cut, deleted, _ = sorted(host.entries(), key=lambda path: path.suffix)
    with open(flipped, "r+b") as file:
        os.pwrite(file.fileno(), b"rot", 5000)
    os.truncate(cut, 2 * MIB)
    deleted.unlink()
    assert host.fetched("model", second) > 0 and host.fetched("model", second) == 0

    with host.mounted() as point:
        file = os.open(point / "model", os.O_RDONLY)
        must("admin", "--yes", "fence", "--volume", "main")
        with contextlib.suppress(OSError):
            raise AssertionError(f"a fenced mount has read {len(os.read(file, MIB))} bytes")
        # It closes the descriptor, and reports the fence.
        with contextlib.suppress(OSError):
            os.close(file)


def clones_keep_their_own_files_and_share_the_rest(host):
    common = os.urandom(MIB)
    host.write(common=common)
    must("snapshot", "create", "main@base")
    contents = {volume: os.urandom(5 * MIB) for volume in ("a", "b", "main")}
    for volume, content in contents.items():
        if volume != "main":
            must("volume", "create", volume, "--from", "main@base")
        with host.mounted(volume, size=None) as point:
            (point / "own").write_bytes(content)
    for expected in (5 * MIB, 0):
        assert [host.fetched("own", content, volume=volume) for volume, content in contents.items()] == [expected] * 3
    assert [host.fetched("common", common, volume=volume) for volume in contents] == [MIB, 0, 0]


def a_scan_spares_a_file_whose_later_reads_came_from_memory(host):
    hot, scanned = os.urandom(6 * MIB), os.urandom(48 * MIB)
    host.write(hot=hot, scanned=scanned)
    with host.mounted(size="24M") as point:
        assert [(point / name).read_bytes() for name in ("hot", "hot", "scanned")] == [hot, hot, scanned]
        assert host.metric('read_bytes_total{result="hit"}') == 0
    host.mount.wait(60)
    assert host.fetched("hot", hot, size="24M") == 0


def the_limits_hold_and_a_scan_spares_what_is_used_often(host):
    hot, scanned = os.urandom(6 * MIB), os.urandom(48 * MIB)
    host.write(hot=hot, scanned=scanned)
    assert [host.fetched("hot", hot, size="24M") for _ in range(2)] == [len(hot), 0]
    host.fetched("scanned", scanned, size="24M")
    assert 12 * MIB < host.used_bytes() <= 24 * MIB and host.fetched("hot", hot, size="24M") == 0

    def free_share():
        disk = os.statvfs(host.disk.point)
        return disk.f_bavail / disk.f_blocks

    (host.disk.point / "other").write_bytes(bytes(40 * MIB))
    host.fetched("scanned", scanned, size="1G")
    assert 0.1 <= free_share() < 0.2, free_share()
    with host.mounted(size="1G") as point:
        with contextlib.suppress(OSError), open(host.disk.point / "more", "wb", 0) as file:
            os.posix_fallocate(file.fileno(), 0, int(os.statvfs(host.disk.point).f_bavail * 4096 * 0.8))
        until("an idle mount to make room", lambda: free_share() >= 0.1)
        with contextlib.suppress(OSError), open(host.disk.point / "rest", "wb", 0) as file:
            while True:
                os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, MIB)
        until("the same again", lambda: free_share() >= 0.1)
        assert (point / "scanned").read_bytes() == scanned


def warming_displaces_protected_entries_and_not_its_own(host):
    former, model = os.urandom(28 * MIB), os.urandom(20 * MIB)
    host.write(former=former, model=model)
    assert [host.fetched("former", former, size="32M") for _ in range(2)] == [len(former), 0]
    with host.mounted(size="32M") as point:
        must("cache", "warm", point / "model")
    host.mount.wait(60)
    assert host.fetched("model", model, size="32M") == 0


def a_frozen_hung_or_deleted_cache_fails_and_holds_up_nothing(host):
    old, new = os.urandom(5 * MIB), os.urandom(5 * MIB)
    host.write(old=old, new=new)
    host.fetched("old", old)
    with contextlib.ExitStack() as stack:
        disk = os.open(host.disk.point, os.O_RDONLY)
        stack.callback(os.close, disk)
        fcntl.ioctl(disk, FIFREEZE)
        stack.callback(fcntl.ioctl, disk, FITHAW)
        with host.mounted() as point:
            assert (point / "old").read_bytes() == old and host.metric('read_bytes_total{result="miss"}') == 0
            # The worker's writer cannot be ended now.
            host.mount.send_signal(signal.SIGUSR2)
            until("a new worker", lambda: "resumed the mount" in (host.folder / "mnt.log").read_text())
            assert (point / "new").read_bytes() == new
        assert host.mount.wait(60) == 0
        # The check of a new directory hangs, and so outlasts the mount that fails.
        absent = ["mount", "absent", point, "--background", "-o", f"disk_cache={host.disk.point}/new"]
        refused("did not start", *absent)

    with reads_held(host.disk.point), host.mounted() as point:
        assert (point / "old").read_bytes() == old and host.metric("late_reads_total") > 0
    assert host.mount.wait(60) == 0

    with host.mounted() as point:
        with reads_held(host.disk.point, FAN_ACCESS_PERM | FAN_ONDIR):
            assert "has not listed the entries" in must("cache", "status", point)
        must("cache", "warm", point / "old")
        shutil.rmtree(host.cache)
        must("cache", "warm", point)
    assert [host.fetched("old", old), host.fetched("new", new)] == [0, 0]


def the_commands_fill_show_and_empty_it_and_wrong_places_are_refused(host):
    content = os.urandom(5 * MIB + 1)
    with host.mounted(size=None, name="plain") as plain:
        refused("has no disk cache", "cache", "warm", plain)
        refused("it has none", "cache", "clear", host.folder)
        for directory, reason in [("/dev/shm", "other users can write"), (plain / "cache", "Holdfast volume")]:
            refused(reason, "mount", "main", host.keys, "-o", f"disk_cache={directory}")
        assert not (plain / "cache").exists()
    with host.mounted(size="16M") as point:
        (point / "tree").mkdir()
        (point / "tree/big").write_bytes(content)
        os.mkfifo(point / "tree/fifo")
        with open(point / "tree/sparse", "wb") as file:
            file.truncate(1 << 40)
        assert "read 2 files" in must("cache", "warm", point / "tree")
        [status] = json.loads(must("cache", "status", point, "--json"))
        assert status["entries"] == 2 and status["mounts"][0]["total"]["written_bytes"] == len(content), status
        assert "removed 5" in must("cache", "clear", host.cache) and not host.entries()
        must("cache", "warm", point / "tree/big")
    assert host.fetched("tree/big", content) == 0
    with host.mounted(size="16M") as point:
        (point / "tree/big").read_bytes()
        report = json.loads(must("top", point, "--count=1", "--interval=100ms", "--json"))["disk_cache"]
        assert (report["hit_bytes"], report["total"]["hit_bytes"]) == (0, len(content)), report
        assert "disk cache: " in must("top", point, "--count=1", "--interval=100ms")
        (point / "huge").write_bytes(content * 4)
        refused("Raise disk_cache_size", "cache", "warm", point / "huge")
    host.mount.wait(60)
    must("cache", "clear", host.cache)
    (host.disk.point / "other").write_bytes(bytes(64 * MIB))
    with host.mounted(size="1G") as point:
        refused("Free some space", "cache", "warm", point)


def an_encrypted_cluster_leaves_nothing_readable_and_a_reboot_costs_only_the_entries(host):
    before, after = (marker * (MIB // 4) for marker in (b"MARKED-BEFORE", b"MARKED-AFTER"))
    host.write(before=before, after=after)
    host.fetched("before", before)
    assert host.disk.search({b"MARKED-BEFORE"})
    for name, server in host.servers.items():
        server.kill()
        server.wait()
        with open(host.config(name), "a") as config:
            config.write("\n[encryption]\ndeclared = true\n")
    host.start_servers()
    assert [host.fetched("after", after) for _ in range(2)] == [len(after), 0]
    assert not host.disk.search({b"MARKED-AFTER", (host.keys / "key").read_bytes()})
    assert len(host.entries()) == 1, "the plain entry is gone"
    (host.keys / "key").unlink()
    assert [host.fetched("after", after) for _ in range(2)] == [len(after), 0]
    assert len(host.entries()) == 1, "the entry of the former key is gone"


def main():
    scenes = [
        new_mounts_read_from_the_cache_and_never_old_or_damaged_bytes,
        clones_keep_their_own_files_and_share_the_rest,
        a_scan_spares_a_file_whose_later_reads_came_from_memory,
        the_limits_hold_and_a_scan_spares_what_is_used_often,
        warming_displaces_protected_entries_and_not_its_own,
        a_frozen_hung_or_deleted_cache_fails_and_holds_up_nothing,
        the_commands_fill_show_and_empty_it_and_wrong_places_are_refused,
        an_encrypted_cluster_leaves_nothing_readable_and_a_reboot_costs_only_the_entries,
    ]
    for scene in [scene for scene in scenes if scene.__name__ in sys.argv[2:]] or scenes:
        parent = os.environ.get("HOLDFAST_TEST_DATA")
        with tempfile.TemporaryDirectory(prefix="holdfast-test-", dir=parent) as folder, contextlib.ExitStack() as stack:
            try:
                scene(Host(Path(folder), stack))
            except BaseException:
                for log in Path(folder).glob("*.log"):
                    print(f"== {log.name}\n{log.read_text()[-3000:]}")
                raise
        print(f"{scene.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
