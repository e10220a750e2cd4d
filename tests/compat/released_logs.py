#!/usr/bin/env python3
"""Makes the data sets whose whole Raft logs every later build must replay to the same tables.

    released_logs.py PROGRAM EARLIER FOLDER   writes logs-unfinalized, logs-finalized and logs-encrypted (.tar.xz)

PROGRAM is a released `holdfast`, and EARLIER the `clean.tar.xz` of the release before it. The first two sets upgrade that
cluster, and the third is a new one on an ext4 image, `cluster.img`. In each, several mounts share files, wait for locks,
are fenced and resume. Then every process is killed. The archives are laid out as released_data.py describes.

It needs root, /dev/fuse, loop devices and xz. Run it once for each release, and never again for that release.
"""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import released_data as data
from released_data import SITE, content, retry, run, start, stop, wait_ready, write_at

Process = subprocess.Popen[bytes]

# Locks the file argv[1] in both ways, and then appends each line of its input. Prints `ok` or the error of each sync.
HOLDER = """
import errno, fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o644)
fcntl.flock(file, fcntl.LOCK_EX)
fcntl.lockf(file, fcntl.LOCK_EX, 10, 5)
for line in sys.stdin.buffer:
    try:
        os.write(file, line)
        os.fsync(file)
        print("ok", flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
"""


def expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        sys.exit(f"{what}: {found!r} instead of {wanted!r}")


class Holder:
    """A program with a locked file. It is a process of its own, because a child's start would flush the file."""

    def __init__(self, path: Path) -> None:
        words = [sys.executable, "-c", HOLDER, str(path)]
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        expect(self.append("first"), "ok", f"the first write to {path}")

    def append(self, line: str) -> str:
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(line + "\n")
        return self.process.stdout.readline().strip()

    def end(self) -> None:
        self.process.communicate()


class Cluster:
    """The servers of one data set."""

    def __init__(self, program: str, folder: Path) -> None:
        self.program, self.folder = program, folder
        os.environ["HOLDFAST_CLUSTER"] = str(folder / "cluster/cluster.toml")
        configs = sorted(folder.glob("cluster/*-[0-9]/config.toml"))
        self.servers = [start(program, path.parent.name.split("-")[0], "--config", path) for path in configs]
        self.admin("status")

    def admin(self, *words: str) -> str:
        return retry(self.program, "admin", *words)

    def mount(self, volume: str, name: str, options: str = "rw") -> tuple[Path, Process]:
        point = SITE / f"{self.folder.name}-{name}"
        point.mkdir()
        options += f",noatime,dev,suid,quarantine={SITE}/quarantine"
        process = start(self.program, "mount", "-o", options, volume, point)
        wait_ready(process)
        return point, process

    def session_at(self, point: Path) -> str:
        [line] = [line for line in self.admin("sessions").splitlines() if str(point) in line]
        return line.split()[0]

    def describe_and_kill(self) -> None:
        """Describes each volume from a new mount, which stays mounted, so that the logs end with live sessions."""
        processes = list(self.servers)
        for volume in self.admin("volume", "list").split():
            point, process = self.mount(volume, f"described-{volume}")
            (self.folder / f"{volume}.txt").write_text(data.describe(point), errors="surrogateescape")
            processes.append(process)
        (self.folder / "volumes.txt").write_text(self.admin("volume", "list", "--long"))
        kill(processes)


def kill(processes: list[Process]) -> None:
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            os.killpg(process.pid, number)
    for process in processes:
        process.wait()


@contextlib.contextmanager
def frozen(mount: Process) -> Iterator[None]:
    os.killpg(mount.pid, signal.SIGSTOP)
    yield
    os.killpg(mount.pid, signal.SIGCONT)


def share(one: Path, other: Path) -> None:
    """Two mounts take turns at a directory, a log and a lock."""
    for root in (one, other):
        (root / "shared").mkdir(exist_ok=True)
    for number in range(40):
        root, next_root = (one, other) if number % 2 else (other, one)
        (root / f"shared/new-{number}").write_bytes(content("shared", 100 * number))
        (next_root / f"shared/new-{number}").rename(next_root / f"shared/done-{number % 7}")
        with (root / "shared/log").open("ab") as log:
            fcntl.flock(log, fcntl.LOCK_EX)
            log.write(f"{number}\n".encode())
    holder = Holder(one / "shared/locked")
    waiter = subprocess.Popen(["flock", other / "shared/locked", "sh", "-c", 'echo waited >>"$0"', other / "shared/locked"])
    with contextlib.suppress(subprocess.TimeoutExpired):
        sys.exit(f"the waiter has ended early, with {waiter.wait(1)}")
    holder.end()
    expect(waiter.wait(), 0, "the waiter's exit status")


def pause(cluster: Cluster, volume: str, survivor: Path) -> None:
    """A mount is fenced because another needs its lease, and resumes with its locks and its buffered changes."""
    point, mount = cluster.mount(volume, f"{volume}-paused")
    (point / "paused").mkdir()
    holder = Holder(point / "paused/held")
    (point / "paused/buffered").write_bytes(content("buffered", 3_000))
    before = cluster.session_at(point)
    with frozen(mount):
        write_at(survivor / "paused/beside", 0, content("beside", 9_000))
    expect(holder.append("after the pause"), "ok", "a write of the resumed mount")
    expect(cluster.session_at(point) != before, True, "whether the mount was fenced")
    holder.end()
    stop([mount])


def replace(cluster: Cluster, volume: str, successor: Path, options: str) -> None:
    """Another mount takes a silent mount's lock and changes its file, so that one stays out."""
    point, mount = cluster.mount(volume, f"{volume}-replaced-{options}", options)
    holder = Holder(point / f"taken-{options}")
    with frozen(mount):
        taker = Holder(successor / f"taken-{options}")
        taker.end()
    expect(holder.append("from the zombie"), "EIO", "a write of the replaced mount")
    holder.end()
    kill([mount])


def take_over(cluster: Cluster, volume: str) -> None:
    """A higher generation fences an exclusive mount, and the operator fences its successor."""
    cluster.admin("volume", "create", volume)
    mounts = []
    for generation in (1, 2):
        point, mount = cluster.mount(volume, f"{volume}-{generation}", f"exclusive,instance=db,generation={generation}")
        write_at(point / "database", 5_000 * generation, content(f"generation-{generation}", 8_000))
        mounts.append(mount)
    cluster.admin("fence", "--volume", volume)
    kill(mounts)


def administer(cluster: Cluster, volume: str) -> None:
    cluster.admin("snapshot", "create", volume, "kept")
    cluster.admin("volume", "create", f"{volume}-clone", "--from", f"{volume}@kept")
    cluster.admin("snapshot", "create", f"{volume}-clone", "undone")
    point, mount = cluster.mount(f"{volume}-clone", f"{volume}-clone")
    write_at(point / "undone", 0, content("stale", 20_000))
    stop([mount])
    cluster.admin("volume", "rollback", f"{volume}-clone", "undone", "--yes")
    cluster.admin("volume", "delete", f"{volume}-clone")
    cluster.admin("volume", "undelete", f"{volume}-clone")
    out = f"{SITE}/{cluster.folder.name}-{volume}"
    cluster.admin("credential", "create", volume, "--volume", volume, "--access", "write", "--out", out)
    cluster.admin("credential", "revoke", volume, "--yes")


def fill(root: Path) -> None:
    for write in (data.write_contents, data.write_level_3, data.write_names, data.write_attributes):
        write(root)


def work(cluster: Cluster, volume: str, write: Callable[[Path], None], *, is_finalized: bool) -> None:
    cluster.admin("volume", "create", volume, "--bytes", "1 GiB")
    (one, first), (other, second) = (cluster.mount(volume, f"{volume}-{name}") for name in ("one", "other"))
    write(one)
    share(one, other)
    pause(cluster, volume, other)
    for options in ("rw", "strict_fence") if is_finalized else ("rw",):
        replace(cluster, volume, one, options)
    take_over(cluster, f"{volume}-exclusive")
    stop([first, second])
    administer(cluster, volume)
    if is_finalized:
        cluster.admin("snapshot", "create-group", "together", volume, f"{volume}-clone")


def make_upgraded(program: str, earlier: Path, archive: Path, *, finalize: bool) -> None:
    folder = SITE / archive.name.removesuffix(".tar.xz")
    folder.mkdir()
    run("tar", "-xf", earlier, "-C", folder, "./cluster")
    cluster = Cluster(program, folder)
    work(cluster, "before", fill, is_finalized=False)
    if finalize:
        cluster.admin("upgrade", "finalize", "--yes")
        work(cluster, "after", fill, is_finalized=True)
    cluster.describe_and_kill()
    data.pack(folder, archive)


def make_encrypted(program: str, archive: Path) -> None:
    folder = SITE / "logs-encrypted"
    image, root = folder / "cluster.img", folder / "cluster"
    root.mkdir(parents=True)
    run("truncate", "--size=4G", image)
    run("mkfs.ext4", "-q", "-b", "4096", "-N", "4096", "-J", "size=4", "-O", "encrypt", image)
    run("mount", "-o", "loop", image, root)
    (root / "lost+found").rmdir()
    run(program, "init", root, "--groups", "8", "--storage", "1", "--replicas", "1")
    (root / "disk.key").write_text(run("openssl", "rand", "-base64", "32"))
    (root / "disk.key").chmod(0o600)
    for config in root.glob("*-[0-9]/config.toml"):
        config.write_text(config.read_text() + '\n[encryption]\nkey-file = "../disk.key"\n')
    cluster = Cluster(program, folder)
    # Encrypted data does not compress, so this set has little of it, and one replica.
    work(cluster, "secret", data.write_names, is_finalized=True)
    cluster.describe_and_kill()
    # Nor do encrypted zeros, so the journals' unused parts become holes, and the image's free blocks too.
    run("find", root, "-type", "f", "-size", "+64k", "-exec", "fallocate", "--dig-holes", "{}", ";")
    run("sync", "--file-system", root)
    run("fstrim", root)
    run("umount", root)
    data.pack(folder, archive)


def make(program: str, earlier: Path, folder: Path) -> None:
    data.enter_site()
    make_upgraded(program, earlier, folder / "logs-unfinalized.tar.xz", finalize=False)
    make_upgraded(program, earlier, folder / "logs-finalized.tar.xz", finalize=True)
    make_encrypted(program, folder / "logs-encrypted.tar.xz")


if __name__ == "__main__":
    match sys.argv[1:]:
        case [program, earlier, folder]:
            make(program, Path(earlier), Path(folder))
        case _:
            sys.exit(__doc__)
