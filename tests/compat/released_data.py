#!/usr/bin/env python3
"""Makes and describes the data sets that every later build must open.

    released_data.py make PROGRAM FOLDER   writes clean.tar.xz and killed.tar.xz with a released `holdfast`
    released_data.py describe MOUNT        prints every attribute, and a digest of every byte, below a mount point

`make` needs root, /dev/fuse, faketime and xz. Run it once for each release, into fixtures/VERSION, and never again for that release.
An archive holds `cluster/` (the directories of the metadata servers and the storage nodes, with throwaway keys), what `describe`
printed for each volume on the release's own mount, the release's `admin volume list --long`, and a metadata backup.
From 0.3.0 on, the cluster has a second pool and a second shard, to which the volume `moved` was moved.
"""

import errno
import hashlib
import os
import signal
import socket
import stat
import struct
import subprocess
import sys
import time
from pathlib import Path

SERVERS = [f"{role}-{number}" for role in ("metadata", "storage") for number in (1, 2, 3)]
VOLUMES = ["main", "limited", "moved"]
MIB = 1 << 20
# Sessions store their mount point. This one is private to the namespace in which `make` runs.
SITE = Path("/mnt")
# A backup from the future is refused, so the date of this one is before any clock that will restore it.
BACKUP_DATE = "2025-01-01 00:00:00"


def content(label: str, length: int) -> bytes:
    """Bytes that compress well, and in which every 512-byte sector names its file and offset."""
    sectors = (f"{label} {offset} ".encode().ljust(512, b".") for offset in range(0, length, 512))
    return b"".join(sectors)[:length]


def acl(user: int, permissions: int) -> bytes:
    """A POSIX ACL with one named user, as the kernel encodes it."""
    anyone = 0xFFFFFFFF
    entries = [(0x01, 7, anyone), (0x02, permissions, user), (0x04, 5, anyone), (0x10, 7, anyone), (0x20, 0, anyone)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def write_at(path: Path, offset: int, data: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    os.pwrite(descriptor, data, offset)
    os.fsync(descriptor)
    os.close(descriptor)


def write_contents(root: Path) -> None:
    for length in (0, 1, 4095, 4096, 4097, 70_000, 5 * MIB + 17):
        write_at(root / f"length-{length}", 0, content(f"length-{length}", length))
    write_at(root / "binary", 0, b"".join(hashlib.sha256(bytes([n])).digest() for n in range(128)))
    write_at(root / "overwritten", 0, content("first", 200_000))
    write_at(root / "overwritten", 33_333, content("second", 50_000))
    write_at(root / "sparse", 0, content("head", 10_000))
    write_at(root / "sparse", 20 * MIB + 5, content("middle", 10_000))
    os.truncate(root / "sparse", 40 * MIB)
    write_at(root / "punched", 0, content("punched", 400_000))
    run("fallocate", "--punch-hole", "--offset", "65536", "--length", "131072", root / "punched")
    for name, length in (("cut-and-grown", 10_001), ("emptied-and-rewritten", 0)):
        write_at(root / name, 0, content("stale", 300_000))
        os.truncate(root / name, length)
        write_at(root / name, 100_000, content(name, 5_000))
    write_at(root / "replaced", 0, content("stale", 9_000))
    write_at(root / "replacement", 0, content("replacement", 8_000))
    os.rename(root / "replacement", root / "replaced")
    write_at(root / "removed", 0, content("stale", 100_000))
    os.unlink(root / "removed")


def write_level_3(root: Path) -> None:
    """An inode row of version 2, content that is committed with its file, and a copy that the storage nodes make."""
    write_at(root / "chunks-emptied", 70 * MIB, content("stale", 5_000))
    os.truncate(root / "chunks-emptied", 100)
    for label in ("stale", "staged"):
        (root / "staged").write_bytes(content(label, 2_000))
    with (root / f"length-{5 * MIB + 17}").open("rb") as source, (root / "copied").open("wb") as copy:
        while os.copy_file_range(source.fileno(), copy.fileno(), 8 * MIB):
            pass


def write_names(root: Path) -> None:
    deep = root / "a" / "b" / "c"
    deep.mkdir(parents=True)
    write_at(deep / "linked", 0, content("linked", 3_000))
    os.link(deep / "linked", root / "second-name")
    os.link(deep / "linked", root / "a" / "third-name")
    os.symlink("a/b/c/linked", root / "symlink")
    os.symlink("nowhere/" + "x" * 1000, root / "dangling")
    os.mkfifo(root / "fifo")
    os.mknod(root / "device", stat.S_IFCHR | 0o600, os.makedev(1, 3))
    os.mknod(root / "socket", stat.S_IFSOCK | 0o755)
    for name in ("n" * 255, "with space\nand newline", os.fsdecode(b"not-utf-8-\xff"), "größe"):
        write_at(root / name, 0, os.fsencode(name))
    (root / "many").mkdir()
    for number in range(150):
        (root / "many" / f"entry-{number}").touch()


def write_attributes(root: Path) -> None:
    for mode in (0o000, 0o600, 0o4755, 0o2750):
        path = root / f"mode-{mode:o}"
        write_at(path, 0, b"mode")
        os.chown(path, 1000 + mode, 4_000_000_000 - mode)
        os.chmod(path, mode)
    os.lchown(root / "symlink", 7, 8)
    os.chmod(root / "many", 0o1777)
    for name, value in (("user.empty", b""), ("user.large", content("xattr", 3_000)), ("trusted.binary", bytes(range(256)))):
        os.setxattr(root / "binary", name, value)
    os.setxattr(root / "a", "user.on-directory", b"yes")
    os.setxattr(root / "length-1", "security.capability", struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0))
    os.setxattr(root / "length-4096", "system.posix_acl_access", acl(1234, 6))
    (root / "inherits").mkdir()
    os.setxattr(root / "inherits", "system.posix_acl_default", acl(4321, 7))
    write_at(root / "inherits" / "child", 0, b"child")
    os.utime(root / "length-4095", ns=(1_000_000_000_123_456_789, -86_400_000_000_001))
    os.utime(root / "a", ns=(4_200_000_000_000_000_001, 1_500_000_000_999_999_999))


def data_ranges(path: Path, size: int) -> list[tuple[int, int]]:
    """The parts of a file that are not holes."""
    ranges, end = [], 0
    with path.open("rb") as file:
        while end < size:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                break
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            ranges.append((start, end))
    return ranges


def describe(root: Path) -> str:
    """One line for each name. The mount must have `noatime`."""
    lines = []
    for path in [root, *sorted(root.rglob("*"), key=os.fsencode)]:
        found = path.lstat()
        facts = [
            f"{os.fsencode(path.relative_to(root))!r} inode={found.st_ino} mode={found.st_mode:o} links={found.st_nlink}",
            f"owner={found.st_uid}:{found.st_gid} size={found.st_size} device={found.st_rdev}",
            f"atime={found.st_atime_ns} mtime={found.st_mtime_ns} ctime={found.st_ctime_ns}",
        ]
        if stat.S_ISLNK(found.st_mode):
            facts.append(f"target={os.readlink(path)}")
        if stat.S_ISREG(found.st_mode):
            facts.append(f"sha256={hashlib.sha256(path.read_bytes()).hexdigest()} data={data_ranges(path, found.st_size)}")
        for name in sorted(os.listxattr(path, follow_symlinks=False)):
            facts.append(f"{name}={os.getxattr(path, name, follow_symlinks=False).hex()}")
        lines.append(" ".join(facts) + "\n")
    return "".join(lines)


def run(*words: str | Path) -> str:
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def start(*words: str | Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)


def wait_ready(process: subprocess.Popen[bytes]) -> None:
    if process.stdout is None or not process.stdout.readline().startswith(b"ready "):
        sys.exit(f"{process.args!r} did not become ready")


def retry(*words: str | Path) -> str:
    """Repeats a command until it succeeds, for at most two minutes."""
    deadline = time.monotonic() + 120
    while (said := subprocess.run(words, check=False, capture_output=True, text=True)).returncode != 0:
        if time.monotonic() > deadline:
            sys.exit(f"{words} keeps failing:\n{said.stdout}{said.stderr}")
        time.sleep(0.2)
    return said.stdout


def stop(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
        if process.wait() != 0:
            sys.exit(f"{process.args!r} did not stop cleanly")


def sync_tree(root: Path) -> None:
    for path in [root, *root.rglob("*")]:
        if stat.S_IFMT(path.lstat().st_mode) in (stat.S_IFREG, stat.S_IFDIR):
            descriptor = os.open(path, os.O_RDONLY)
            os.fsync(descriptor)
            os.close(descriptor)


def make_set(program: str, name: str, archive: Path) -> None:
    folder = SITE / name
    cluster = folder / "cluster"
    run(program, "init", cluster, "--groups", "8")
    with (cluster / "storage-3/config.toml").open("a") as config:
        config.write('\n[[disks]]\nid = 2\npath = "hdd"\npool = "hdd"\n')
    os.environ["HOLDFAST_CLUSTER"] = str(cluster / "cluster.toml")
    servers = [start(program, server.split("-")[0], "--config", cluster / server / "config.toml") for server in SERVERS]
    for server in servers:
        wait_ready(server)
    retry(program, "admin", "status")
    run(program, "admin", "volume", "create", "limited", "--bytes", "1 GiB", "--inodes", "500", "--open", "single-writer")
    run(program, "admin", "volume", "limit", "limited", "--write-rate", "100MiB/s")
    run(program, "admin", "volume", "create", "moved")
    run(program, "admin", "volume", "create", "deleted")
    run(program, "admin", "volume", "delete", "deleted")
    points = [SITE / f"{name}-{volume}" for volume in VOLUMES]

    def mount_all() -> list[subprocess.Popen[bytes]]:
        mounts = [start(program, "mount", "-o", "noatime,dev,suid", *pair) for pair in zip(VOLUMES, points, strict=True)]
        for mount in mounts:
            wait_ready(mount)
        return mounts

    for point in points:
        point.mkdir()
    mounts = mount_all()
    for write in (write_contents, write_level_3, write_names, write_attributes):
        write(points[0])
    write_at(points[1] / "other-volume", 0, content("other-volume", 20_000))
    write_at(points[2] / "moved", 0, content("moved", 20_000))
    stop(mounts)
    for number in (4, 5, 6):
        retry(program, "admin", "metadata", "add", str(number), f"127.0.0.1:410{number}", "--shard", "2")
        servers.insert(0, start(program, "metadata", "--config", cluster / f"metadata-{number}/config.toml"))
        wait_ready(servers[0])
        retry(program, "admin", "status")
    retry(program, "admin", "volume", "move", "moved", "--pool", "hdd", "--replicas", "1", "--shard", "2")
    # Mounted again, so that the description comes from the servers and not from a cache.
    mounts = mount_all()
    if name == "killed":
        # Leaves a recent write in the journals, an open file without a name, and live sessions.
        write_at(points[0] / "last-write", 0, content("last-write", 150_000))
        write_at(points[0] / "orphan", 0, content("stale", 30_000))
        os.open(points[0] / "orphan", os.O_RDWR)
        os.unlink(points[0] / "orphan")
        sync_tree(points[0])
    for volume, point in zip(VOLUMES, points, strict=True):
        (folder / f"{volume}.txt").write_text(describe(point), errors="surrogateescape")
    (folder / "volumes.txt").write_text(run(program, "admin", "volume", "list", "--long"))
    run("faketime", "--exclude-monotonic", BACKUP_DATE, program, "admin", "metadata", "backup", folder / "backup")
    if name == "killed":
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in servers + mounts:
                os.killpg(process.pid, number)
        for process in servers + mounts:
            process.wait()
    else:
        stop(mounts + servers[::-1])
    pack(folder, archive)


def pack(folder: Path, archive: Path) -> None:
    for path in folder.rglob("*"):
        if path.is_file() and path.stat().st_size >= MIB:
            run("fallocate", "--dig-holes", path)
    tar = ["tar", "--sparse", "--sort=name", "--numeric-owner", "--use-compress-program=xz -6"]
    run(*tar, "--create", "--file", archive, "--directory", folder, ".")


def isolate() -> None:
    """Runs the script in namespaces of its own, which end with it and leave no mount, process or host name behind."""
    if os.getpid() != 1:
        unshare = ["unshare", "--mount", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp(unshare[0], [*unshare, sys.executable, *sys.argv])
    socket.sethostname("fixture")
    run("ip", "link", "set", "lo", "up")


def enter_site() -> None:
    isolate()
    run("mount", "-t", "tmpfs", "-o", "size=8G", "none", SITE)


def make(program: str, folder: Path) -> None:
    enter_site()
    folder.mkdir(parents=True)
    for name in ("clean", "killed"):
        make_set(program, name, folder / f"{name}.tar.xz")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["make", program, folder]:
            make(program, Path(folder))
        case ["describe", mount]:
            sys.stdout.write(describe(Path(mount)))
        case _:
            sys.exit(__doc__)
