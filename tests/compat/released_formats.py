#!/usr/bin/env python3
"""Makes samples of a release's stored formats, other than the data sets of released_data.py.

    released_formats.py repository PROGRAM FILE       a backup repository whose key was changed, for backup/fixtures
    released_formats.py journal PROGRAM FOLDER        a busy mount's recovery journal, for fixtures/VERSION
    released_formats.py hosts PROGRAM ARCHIVE         the directories of `holdfast host`, as fixtures/VERSION/hosts.tar.xz
    released_formats.py given-up PROGRAM ARCHIVE      a cluster with given-up blocks, as fixtures/VERSION/given-up.tar.xz
    released_formats.py check-hosts PROGRAM ARCHIVE   runs those hosts with another build

All need root. Make each sample once, with the released binary. The keys in them are throwaway keys.
"""

import fcntl
import io
import json
import os
import re
import signal
import struct
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from released_data import (
    MIB,
    SERVERS,
    SITE,
    data_ranges,
    enter_site,
    isolate,
    pack,
    retry,
    run,
    start,
    stop,
    wait_ready,
    write_at,
)

Process = subprocess.Popen[bytes]
HOSTS = SITE / "hosts"
PAGE = 4096


def mount_new_cluster(program: str, point: Path) -> tuple[list[Process], Process]:
    """Returns the servers and the mount's supervisor."""
    enter_site()
    cluster = SITE / "cluster"
    run(program, "init", cluster, "--groups", "8")
    os.environ["HOLDFAST_CLUSTER"] = str(cluster / "cluster.toml")
    servers = [start(program, server.split("-")[0], "--config", cluster / server / "config.toml") for server in SERVERS]
    retry(program, "admin", "status")
    point.mkdir()
    mount = start(program, "mount", "-o", "noatime,suid", "main", point)
    wait_ready(mount)
    return servers, mount


def make_repository(program: str, sample: Path) -> None:
    """Backs up the two states of `released_history` in backup/src/tests/format.rs."""
    root, repository = SITE / "main", SITE / "repository"
    mount_new_cluster(program, root)
    file, tree = root / "file", root / "tree"
    write_at(file, 0, b"compresses well\n" * 1000)
    write_at(file, 5 * MIB, b"end")
    os.chown(file, 1, 2)
    tree.mkdir()
    os.setxattr(tree, "user.a", b"b")
    os.link(file, tree / "link")
    os.symlink("../file", tree / "symlink")
    os.mkfifo(tree / "fifo")
    first, second = SITE / "first-passphrase", SITE / "second-passphrase"
    for key in (first, second):
        key.write_text(key.name)

    def back_up(key: Path) -> None:
        for path, mode in ((root, 0o755), (file, 0o4755), (tree, 0o750), (tree / "fifo", 0o600)):
            path.chmod(mode)
        for path in [root, *root.rglob("*")]:
            os.utime(path, (1_000_000_000, 1_000_000_000), follow_symlinks=False)
        run(program, "admin", "backup", "create", "main", repository, "--key-file", key)

    back_up(first)
    run(program, "admin", "backup", "change-key", repository, "--key-file", first, "--new-key-file", second)
    write_at(file, 5000, b"patched")
    back_up(second)
    objects = sorted(path for path in repository.rglob("*") if path.is_file())
    sample.write_text("".join(f"{second.name} {path.relative_to(repository)}={path.read_bytes().hex()}\n" for path in objects))


def read_at(path: Path, offset: int, length: int) -> bytes:
    with path.open("rb") as file:
        return os.pread(file.fileno(), length, offset)


def varint(stream: io.BytesIO) -> int:
    [byte] = stream.read(1)
    return byte if byte < 0x80 else byte - 0x80 + (varint(stream) << 7)


def read_piece(entry: io.BytesIO, buffer: Path) -> bytes:
    is_inline = varint(entry)
    if is_inline:
        return entry.read(varint(entry))
    page, _order, offset, length = (varint(entry) for _ in range(4))
    return read_at(buffer, page * PAGE + offset, length)


def live_records(record: Path, buffer: Path) -> list[list[bytes]]:
    """Replays the log that fuse-client/src/journal/log.rs describes. Returns each record's key, message and data."""
    _format, half, buffers = struct.unpack("<3Q", read_at(record, 0, 24))
    if half != 0:
        sys.exit("the journal was compacted; try again")
    at = PAGE + buffers + -buffers % PAGE
    records: dict[tuple[int, ...], list[bytes]] = {}
    while length := int.from_bytes(read_at(record, at, 4), "little"):
        entry = io.BytesIO(read_at(record, at + 8, length))
        at += 8 + length + -length % 8
        version = entry.read(1)
        for _ in range(varint(entry)):
            change = ("put", "remove", "forget")[varint(entry)]
            begin = entry.tell()
            key = tuple(varint(entry) for _ in range(2 if change == "forget" else 3))
            if change == "put":
                records[key] = [version + entry.getvalue()[begin : entry.tell()], entry.read(varint(entry))]
                records[key] += [read_piece(entry, buffer) for _ in range(varint(entry))]
            else:
                records = {other: parts for other, parts in records.items() if other[: len(key)] != key}
    return [records[key] for key in sorted(records)]


def dump(name: str, memory: Path) -> str:
    """The line `NAME LENGTH`, then `NAME OFFSET HEX` for all parts that are not zero."""
    size = memory.stat().st_size
    lines = [f"{name} {size}\n"]
    for begin, end in data_ranges(memory, size):
        for part in re.finditer(rb"[^\0].{0,255}", read_at(memory, begin, end - begin), re.DOTALL):
            data = part[0].rstrip(b"\0")
            lines.append(f"{name} {begin + part.start()} {data.hex()}\n")
    return "".join(lines)


def copy_memfd(supervisor: int, name: str) -> Path:
    """Copies a memfd of a mount's worker, which must be idle."""
    for children in Path(f"/proc/{supervisor}/task").glob("*/children"):
        for child in children.read_text().split():
            for path in Path(f"/proc/{child}/fd").iterdir():
                if os.readlink(path).startswith(f"/memfd:{name}"):
                    run("cp", "--sparse=always", path, SITE / name)
                    return SITE / name
    sys.exit(f"the worker has no memfd {name}")


def make_journal(program: str, folder: Path) -> None:
    """The mount has two open files with locks, buffered writes and creates, and an fsync that no server answers."""
    root = SITE / "journal"
    servers, mount = mount_new_cluster(program, root)
    synced, buffered = (os.open(root / name, os.O_RDWR | os.O_CREAT) for name in ("synced", "buffered"))
    fcntl.lockf(synced, fcntl.LOCK_EX, 5, 3)
    fcntl.flock(buffered, fcntl.LOCK_SH)
    (root / "directory").mkdir()
    for descriptor in (synced, buffered):
        os.write(descriptor, b"durable")
        os.fsync(descriptor)
    for server in servers:
        server.send_signal(signal.SIGSTOP)
    os.write(synced, b"sent")
    (root / "directory/sent").mkdir()
    threading.Thread(target=os.fsync, args=[synced], daemon=True).start()
    # The requests cannot be observed from here. The tests of the sample check that it has them.
    time.sleep(1)
    os.write(buffered, b"buffered" * 512)
    (root / "directory/staged").write_bytes(b"staged")
    time.sleep(0.2)
    try:
        record, buffer = (copy_memfd(mount.pid, f"holdfast-{name}") for name in ("record", "write-buffer"))
        (folder / "journal-memory.txt").write_text(dump("record", record) + dump("buffer", buffer))
        lines = (" ".join(part.hex() for part in parts) + "\n" for parts in live_records(record, buffer))
        (folder / "journal-records.txt").write_text("".join(lines))
    finally:
        for server in servers:
            server.send_signal(signal.SIGCONT)
        for descriptor in (synced, buffered):
            os.close(descriptor)


def make_given_up(program: str, archive: Path) -> None:
    """The only disk was lost with a file of three blocks. The middle one was written again, with the letter x."""
    enter_site()
    folder, root = SITE / "given-up", SITE / "main"
    cluster = folder / "cluster"
    run(program, "init", cluster, "--metadata", "1", "--storage", "1", "--replicas", "1", "--groups", "1")
    os.environ["HOLDFAST_CLUSTER"] = str(cluster / "cluster.toml")
    root.mkdir()

    def serve(role: str) -> Process:
        return start(program, role, "--config", cluster / f"{role}-1/config.toml")

    def write(offset: int, data: bytes) -> None:
        mount = start(program, "mount", "main", root)
        wait_ready(mount)
        write_at(root / "file", offset, data)
        stop([mount])

    metadata, storage = serve("metadata"), serve("storage")
    retry(program, "admin", "status")
    write(0, b"o" * 3 * PAGE)
    stop([storage])
    run("find", cluster / "storage-1/data", "-mindepth", "1", "-delete")
    (cluster / "storage-1/data/new-disk").touch()
    storage = serve("storage")
    status = [program, "admin", "status"]
    while "no reachable disk" not in subprocess.run(status, check=False, capture_output=True, text=True).stdout:
        time.sleep(0.2)
    run(program, "admin", "storage", "recover", "--accept-data-loss")
    write(PAGE, b"x" * PAGE)
    stop([storage, metadata])
    pack(folder, archive)


class Hosts:
    """Hosts in the directories 1, 2, ... of a folder. This class starts their services, in place of systemd."""

    def __init__(self, program: str, folder: Path) -> None:
        self.program, self.folder = program, folder
        self.running: dict[Path, Process] = {}
        os.environ["HOLDFAST_CLUSTER"] = str(folder / "1/cluster.toml")

    def command(self, number: int, *words: str) -> str:
        line = [self.program, "host", "--directory", self.folder / str(number), *words]
        said = subprocess.run(line, check=False, capture_output=True, text=True)
        # A repeated `join` only warns if the registrar does not know its host.
        if said.returncode != 0 or (words[0] == "join" and "warning" in said.stderr):
            sys.exit(f"host {words[0]} failed on host {number}: {said.stderr}")
        return said.stdout

    def token(self, *options: str) -> str:
        return next(word for word in self.command(1, "token", *options).split() if word.startswith("holdfast1_"))

    def join(self, number: int) -> None:
        token = self.token()
        self.command(number, "join", token, "--address", f"127.0.0.1:5{number}00", "--label", f"zone=z{number}")

    def record(self, number: int | str) -> dict:
        return json.loads((self.folder / f"{number}/host/record.json").read_text())

    def start_services(self) -> None:
        for home in sorted(self.folder.iterdir()):
            record = self.record(home.name)
            services = {home: ["host", "serve", "--directory"]}
            for role in ("metadata", "storage"):
                if record[role]:
                    services[home / f"{role}-{record[role]}/config.toml"] = [role, "--config"]
            for path in services.keys() - self.running.keys():
                self.running[path] = start(self.program, *services[path], path)


def make_hosts(program: str, archive: Path) -> None:
    """Three hosts with servers and votes, one that only mounts, and a volume with one file."""
    enter_site()
    hosts = Hosts(program, HOSTS)
    hosts.command(1, "create", "--address", "127.0.0.1:5100", "--label", "zone=z1", "--groups", "8")
    hosts.start_services()
    hosts.join(2)
    hosts.join(3)
    hosts.command(9, "join", hosts.token("--client"), "--client")
    while not all(hosts.record(number)["metadata"] for number in (2, 3)):
        hosts.start_services()
        time.sleep(0.2)
    hosts.start_services()
    while [server["place"] for server in json.loads(retry(program, "admin", "status", "--json"))["metadata"]] != ["voter"] * 3:
        time.sleep(0.2)
    (SITE / "tree").mkdir()
    (SITE / "tree/file").write_text("kept")
    run(program, "admin", "volume", "import", "kept", SITE / "tree")
    run(program, "admin", "snapshot", "create", "kept", "released")
    stop([hosts.running[path] for path in sorted(hosts.running, key=lambda path: "metadata" in str(path))])
    pack(HOSTS, archive)


def await_own_credentials(program: str, folder: Path) -> None:
    """Waits until the cluster lists all four hosts, and says that none needs client-1."""
    deadline = time.monotonic() + 90
    awaited = {"host/10001": ["credential", "list"], "revoke client-1": ["status"]}
    while not all(text in retry(program, "admin", *words) for text, words in awaited.items()):
        if time.monotonic() > deadline:
            sys.exit(f"the hosts have not migrated: {retry(program, 'admin', 'status')}")
        time.sleep(0.5)
    if (folder / "1/host/roster.json").exists():
        sys.exit("the first host still has its own list")


def check_hosts(program: str, archive: Path, scratch: Path) -> None:
    """The hosts serve their data, and are known. Once finalized they need neither the first host nor client-1."""
    folder = scratch / "hosts"
    folder.mkdir()
    run("tar", "-xf", archive, "-C", folder)
    for path in [*folder.glob("*/*/config.toml"), *folder.glob("*/host/record.json")]:
        path.write_text(path.read_text().replace(str(HOSTS), str(folder)))
    # Release 0.3.0 kept the list of hosts in this file, and gave them all one credential.
    must_migrate = (folder / "1/host/roster.json").exists()
    hosts = Hosts(program, folder)
    hosts.start_services()
    # A cluster below the lowest feature level serves only after the operator's word.
    if archive.parent.name in ("0.3.0", "0.4.0"):
        retry(program, "admin", "upgrade", "finalize", "--yes")
    retry(program, "admin", "status")
    hosts.join(2)
    hosts.join(3)
    token = hosts.token()
    retry(program, "admin", "upgrade", "finalize", "--yes")
    if must_migrate:
        await_own_credentials(program, folder)
    first_agent = hosts.running.pop(folder / "1")
    first_agent.kill()
    first_agent.wait()
    if must_migrate:
        run(program, "admin", "--cluster", folder / "2/cluster.toml", "credential", "revoke", "client-1", "--yes")
    hosts.command(4, "join", token, "--via", "127.0.0.1:5200", "--address", "127.0.0.1:5400")
    for number in (4, 9):
        run(program, "admin", "--cluster", folder / f"{number}/cluster.toml", "volume", "list")
    ids = [(hosts.record(number)["storage"], hosts.record(number)["metadata"]) for number in (1, 2, 3, 4, 9)]
    if ids != [(1, 1), (2, 2), (3, 3), (4, None), (None, None)]:
        sys.exit(f"the hosts have the storage nodes and metadata servers {ids}")
    run(program, "admin", "snapshot", "extract", "kept@released", "/file", "--to", scratch / "file")
    if (scratch / "file").read_text() != "kept":
        sys.exit("the file has changed")
    if ended := [path for path, process in hosts.running.items() if process.poll() is not None]:
        sys.exit(f"the services of {ended} have ended")
    for process in hosts.running.values():
        process.kill()
        process.wait()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["repository", program, sample]:
            make_repository(program, Path(sample))
        case ["journal", program, folder]:
            make_journal(program, Path(folder))
        case ["hosts", program, archive]:
            make_hosts(program, Path(archive))
        case ["given-up", program, archive]:
            make_given_up(program, Path(archive))
        case ["check-hosts", program, archive]:
            isolate()
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
                check_hosts(program, Path(archive), Path(scratch))
        case _:
            sys.exit(__doc__)
