"""Compares the inotify events of a mount with ext4's, while another host makes the changes.

The rule: after each burst of changes, the watcher has heard the same events in the same order as one on ext4. Repeated
MODIFYs count as one. A watch on a file may hear further ATTRIBs, and its events have no order among other watches'.
"""

import contextlib
import itertools
import os
import random
import select
import shutil
import struct
import tempfile
import time
from pathlib import Path

import linux
from results import Finding

KINDS = {
    0x2: "MODIFY",
    0x4: "ATTRIB",
    0x8: "CLOSE_WRITE",
    0x40: "MOVED_FROM",
    0x80: "MOVED_TO",
    0x100: "CREATE",
    0x200: "DELETE",
    0x400: "DELETE_SELF",
    0x800: "MOVE_SELF",
}
_IS_DIRECTORY = 0x40000000
_RENAME_EXCHANGE = 2
_AT_FDCWD = -100
_MARK = "mark"
# An event may follow an election, or a backlog on a busy machine.
_EVENT_SECONDS = 30


class Watcher:
    """An inotify instance. Each event is (the watch's label, the kind, the name, the number of its rename)."""

    def __init__(self, root):
        self.root = Path(root)
        self._fd = linux.inotify()
        self._labels, self._cookies, self._pending = {}, {0: 0}, []

    def watch(self, path):
        self._labels.setdefault(linux.add_watch(self._fd, self.root / path, sum(KINDS)), str(path))

    def unwatch_all(self):
        os.close(self._fd)
        self._fd, self._labels = linux.inotify(), {}

    def take(self):
        """Returns the events that were read."""
        heard, self._pending = self._pending, []
        return heard

    def close(self):
        os.close(self._fd)

    def read(self, seconds):
        """Takes the next events, if any come in time."""
        data = os.read(self._fd, 1 << 16) if select.select([self._fd], [], [], max(seconds, 0))[0] else b""
        while data:
            watch, mask, cookie, length = struct.unpack_from("iIII", data)
            name = os.fsdecode(data[16 : 16 + length].rstrip(b"\0")) + "/" * bool(mask & _IS_DIRECTORY)
            rename = self._cookies.setdefault(cookie, len(self._cookies))
            self._pending += [(self._labels[watch], kind, name, rename) for bit, kind in KINDS.items() if mask & bit]
            data = data[16 + length :]

    def until(self, label, kind, name):
        """Returns the events before this one."""
        deadline = time.monotonic() + _EVENT_SECONDS
        searched = 0
        while time.monotonic() < deadline:
            for at in range(searched, len(self._pending)):
                if self._pending[at][:3] == (label, kind, name):
                    heard, self._pending = self._pending[:at], self._pending[at + 1 :]
                    return heard
            searched = len(self._pending)
            self.read(deadline - time.monotonic())
        raise Finding("watch: an event is missing", f"{label} {kind} {name} after {self._pending[-20:]}")

    def hear(self, writer):
        """Returns the events of all changes that were made below `writer` so far. The root must be watched."""
        os.symlink("-", Path(writer) / _MARK)
        os.unlink(Path(writer) / _MARK)
        return self.until(".", "CREATE", _MARK) + self.until(".", "DELETE", _MARK)


def _write(path, flags, size):
    fd = os.open(path, os.O_WRONLY | flags, 0o644)
    if size:
        os.write(fd, b"x" * size)
    os.close(fd)


_CALLS = {
    "write": lambda a, _: _write(a, os.O_CREAT | os.O_TRUNC, 10),
    "write much": lambda a, _: _write(a, os.O_CREAT | os.O_TRUNC, 1_100_000),
    "append": lambda a, _: _write(a, os.O_CREAT | os.O_APPEND, 10),
    "overwrite": lambda a, _: _write(a, 0, 3),
    "touch": lambda a, _: _write(a, os.O_CREAT, 0),
    "truncate": lambda a, _: os.truncate(a, 2),
    "chmod": lambda a, _: os.chmod(a, 0o750),
    "utime": lambda a, _: os.utime(a, (1, 2)),
    "setxattr": lambda a, _: os.setxattr(a, "user.a", b"1"),
    "unlink": lambda a, _: os.unlink(a),
    "mkdir": lambda a, _: os.mkdir(a),
    "rmdir": lambda a, _: os.rmdir(a),
    "rename": os.rename,
    "exchange": lambda a, b: linux.rename(_AT_FDCWD, bytes(a), _AT_FDCWD, bytes(b), _RENAME_EXCHANGE),
}
_DIRECTORIES = (".", "p", "p/q", "unwatched")
_PATHS = [f"{directory}/{name}" for directory in _DIRECTORIES for name in "abc"]


def _comparable(events, is_file):
    """The events of the watches on directories in order, and then those of each file."""
    own = sorted((event for event in events if is_file(event[0]) and event[1] != "ATTRIB"), key=lambda event: event[0])
    ordered = [event for event in events if not is_file(event[0])] + own
    return [event for event, _ in itertools.groupby(ordered)]


def _compare(rng, reference, writer, watchers):
    for burst in range(12):
        calls = []
        for _ in range(rng.choice((1, 3, 12))):
            name, paths = rng.choice([*_CALLS, "write", "rename"]), rng.sample(_PATHS, 2)
            try:
                _CALLS[name](*(reference / path for path in paths))
            except OSError:
                continue
            _CALLS[name](*(writer / path for path in paths))
            calls.append((name, *paths))
        right, heard = (
            _comparable(watcher.hear(root), lambda label: label not in _DIRECTORIES)
            for watcher, root in zip(watchers, (reference, writer), strict=True)
        )
        if heard != right:
            raise Finding("watch: other events than ext4's", f"burst {burst}: {calls}\next4:  {right}\nmount: {heard}")
        for path in rng.sample(_PATHS, 2):
            if (reference / path).is_file():
                for watcher in watchers:
                    watcher.watch(path)


@contextlib.contextmanager
def two_hosts(cluster, options="", prepare=lambda _: None):
    """Yields a new volume with the hosts `a` and `b`, the root of `a`, and a watcher of the root of `b`."""
    volume = cluster.new_volume(has_links=False)
    try:
        volume.mount("a", "")
        prepare(volume.root_of("a"))
        volume.mount("b", options)
        with contextlib.closing(Watcher(volume.root_of("b"))) as watcher:
            watcher.watch(".")
            yield volume, volume.root_of("a"), watcher
    finally:
        volume.remove_mounts()
        volume.delete()


def _prepare(root):
    for directory in _DIRECTORIES[1:]:
        (root / directory).mkdir()
    for path in _PATHS[::3]:
        (root / path).write_text("old")


def compare(seed, cluster, ext4):
    """Runs the program of one seed."""
    rng = random.Random(seed)
    reference = Path(tempfile.mkdtemp(dir=ext4.root))
    _prepare(reference)
    options = ("", "notify,ro", "nofuseblk")[seed % 3]
    with two_hosts(cluster, options, _prepare) as (_, writer, watcher), contextlib.closing(Watcher(reference)) as local:
        for directory in _DIRECTORIES[:-1]:
            local.watch(directory)
            watcher.watch(directory)
        _compare(rng, reference, writer, (local, watcher))
    shutil.rmtree(reference)
