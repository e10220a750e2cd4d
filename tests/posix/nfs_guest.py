"""Runs in the guest of old_kernel.sh: exports a mount as docs/guide/gateways.md says, and uses it through NFS on loopback.
gateways.rs puts that page's blocks into the root directory. A second mount stands for another host.

Usage: nfs_guest.py FOLDER
"""

import contextlib
import errno
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

GATEWAY, CLIENT, OTHER = Path("/srv/main"), Path("/mnt"), Path("/other")
CONTENT = bytes(range(251)) * 9000
USER = 1000


def shell(script: str) -> None:
    """Busybox's shell would run its own `mount`."""
    subprocess.run(["dash", "-ec", script], check=True)


def error_of(call: Callable[[], object]) -> int | None:
    try:
        call()
    except OSError as error:
        return error.errno
    return None


@contextlib.contextmanager
def as_user(user: int = USER) -> Iterator[None]:
    os.setegid(user)
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def prepare_host() -> None:
    """Makes what Debian's packages would have installed."""
    for directory in (GATEWAY, CLIENT, "/etc/sysctl.d", "/var/lib/nfs/v4recovery", "/run"):
        os.makedirs(directory)
    Path("/etc/hosts").write_text("127.0.0.1 localhost gateway\n")
    Path("/etc/services").write_text("nfs 2049/tcp\n")
    Path("/etc/protocols").write_text("tcp 6 TCP\n")
    Path("/etc/netconfig").write_text("tcp tpi_cots_ord v inet tcp - -\n")
    shell("cp /exports /etc; ln -s /proc/mounts /etc/mtab; touch /var/lib/nfs/etab; mount -t nfsd nfsd /proc/fs/nfsd")


def start_cluster(data: str) -> None:
    sizes = ["--metadata", "1", "--storage", "1", "--replicas", "1"]
    up = subprocess.Popen(["holdfast", "up", "--data", data, "--mount", OTHER, *sizes], stdout=subprocess.PIPE)
    assert up.stdout.readline().startswith(b"ready")
    os.symlink(data, "/etc/holdfast")
    os.chown(OTHER, USER, USER)


def start_gateway() -> subprocess.Popen[bytes]:
    """Does what Debian's nfs-server.service does, around the page's commands. Returns rpc.mountd."""
    shell(". /mount.sh; . /export.sh")
    mountd = subprocess.Popen(["rpc.mountd", "--foreground", "--no-nfs-version", "3"])
    shell("rpc.nfsd --no-nfs-version 3 --grace-time 10 --lease-time 10 4")
    return mountd


def stop_gateway(mountd: subprocess.Popen[bytes]) -> None:
    shell("rpc.nfsd 0; exportfs -au; exportfs -f")
    mountd.terminate()
    mountd.wait()
    shell(f"umount {GATEWAY}")


def drop_caches() -> None:
    shell("exportfs -f; echo 3 >/proc/sys/vm/drop_caches")


def replace_worker() -> None:
    def is_worker(process: Path) -> bool:
        with contextlib.suppress(OSError):
            return b"\0mount\0--worker\0" in (process / "cmdline").read_bytes()
        return False

    [worker] = filter(is_worker, Path("/proc").glob("[0-9]*"))
    os.kill(int(worker.name), signal.SIGKILL)


def changes_reach_another_host() -> None:
    with as_user():
        (CLIENT / "tree/deep").mkdir(parents=True)
        (CLIENT / "tree/first").write_bytes(CONTENT)
        (CLIENT / "tree/first").rename(CLIENT / "tree/deep/file")
        (CLIENT / "tree/link").symlink_to("deep/file")
        with open(CLIENT / "tree/link", "ab") as file:
            file.write(b"end")
    assert (OTHER / "tree/link").read_bytes() == CONTENT + b"end"
    assert (OTHER / "tree/link").stat().st_uid == USER
    assert error_of((CLIENT / "roots").touch) == errno.EACCES, "the export squashes root"


def another_hosts_writes_reach_a_client_that_has_the_file_open() -> None:
    (OTHER / "shared").write_text("old")
    with open(CLIENT / "shared") as held:
        assert held.read() == "old"
        (OTHER / "shared").write_text("newer")
        assert (CLIENT / "shared").read_text() == "newer"


def a_listing_of_many_requests_is_whole() -> None:
    names = [f"{number:0200}" for number in range(300)]
    (OTHER / "many").mkdir()
    for name in names:
        (OTHER / "many" / name).touch()
    assert sorted(os.listdir(CLIENT / "many")) == names


def locks_exclude_another_host() -> None:
    def try_lock(file: int) -> int | None:
        return error_of(lambda: fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB))

    with as_user():
        here, there = (os.open(mount / "locked", os.O_RDWR | os.O_CREAT) for mount in (CLIENT, OTHER))
        assert (try_lock(here), try_lock(there)) == (None, errno.EAGAIN)
        fcntl.lockf(here, fcntl.LOCK_UN)
        assert (try_lock(there), try_lock(here)) == (None, errno.EAGAIN)
        os.close(there)
        assert try_lock(here) is None
        os.close(here)


def a_client_has_its_users_rights() -> None:
    (OTHER / "given").write_bytes(CONTENT[:8192])
    with open(CLIENT / "given"):
        os.chown(OTHER / "given", USER, USER)
        with as_user():
            os.chmod(CLIENT / "given", 0o4777)
    with as_user(USER + 1):
        assert error_of(lambda: os.chmod(CLIENT / "given", 0o777)) == errno.EPERM
        file = os.open(CLIENT / "given", os.O_WRONLY)
        os.posix_fallocate(file, 0, 16384)
        os.close(file)
    assert (OTHER / "given").stat().st_mode & 0o7777 == 0o777


def handles_outlive(name: str, event: Callable[[], None]) -> None:
    """The client uses only descriptors, so it cannot look the names up again. The server keeps the file open, and with it
    the directories above it, so the directory is in another branch."""
    path = Path(name, "a/b")
    with as_user():
        (CLIENT / path).mkdir(parents=True)
        directory = os.open(CLIENT / path, os.O_RDONLY)
        file = os.open(CLIENT / name / "file", os.O_RDWR | os.O_CREAT)
        os.write(file, b"before ")
    event()
    with as_user():
        os.write(file, b"after")
        os.close(file)
        os.mkdir("new", dir_fd=directory)
    assert (OTHER / name / "file").read_text() == "before after"
    assert (OTHER / path / "new").is_dir()
    shutil.rmtree(OTHER / name)
    drop_caches()
    with as_user():
        assert error_of(lambda: os.mkdir("late", dir_fd=directory)) == errno.ESTALE
    os.close(directory)


def main(top: str) -> None:
    os.environ["HOLDFAST_LOG"] = "warn"
    prepare_host()
    start_cluster(f"{top}/data")
    mountd = start_gateway()
    shell(". /client.sh")

    def mount_again() -> None:
        stop_gateway(mountd)
        start_gateway()

    checks = [
        changes_reach_another_host,
        another_hosts_writes_reach_a_client_that_has_the_file_open,
        a_listing_of_many_requests_is_whole,
        locks_exclude_another_host,
        a_client_has_its_users_rights,
        lambda: handles_outlive("caches", drop_caches),
        lambda: handles_outlive("worker", replace_worker),
        lambda: handles_outlive("mount", mount_again),
    ]
    failed = 0
    for number, check in enumerate(checks, 1):
        print(f"check {number} of {len(checks)}")
        try:
            check()
        except (AssertionError, OSError):
            traceback.print_exc()
            failed += 1
    print(f"NFS on Linux {os.uname().release}: {failed} checks failed")


if __name__ == "__main__":
    main(sys.argv[1])
