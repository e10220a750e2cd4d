"""The calls of jobs: programs that run on all hosts at once, each repeating a few tasks.

ext4 does not repeat them, since their results depend on timing. Each writes values that no other call writes, so that
`records.py` and `sections.py` can judge the history.
"""

import contextlib
import fcntl
import itertools
import mmap
import os
import time
from collections import Counter
from typing import NamedTuple

import audit
import content
import linux
from calls import Process, split
from results import Errno

TOP = "/jobs"
# The file that kernel locks are taken on, and the name that the other kinds of lock create.
TOKEN, _LOCK = f"{TOP}/locks/token", f"{TOP}/locks/lock"
KERNEL_LOCKS = ("flock", "fcntl")
# `flock` on the directory of that file, opened plainly or as `opendir` does.
DIRECTORY_LOCKS = ("directory", "listing")
NAME_LOCKS = ("mkdir", "excl", "link", "rename")
MAPPED_BYTES = 64 << 10
_OPEN_FLAGS = {
    "append": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "write": os.O_WRONLY | os.O_CREAT,
    "create": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
    "rewrite": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "unlinked": os.O_RDWR | os.O_CREAT,
    "read": os.O_RDONLY,
    "update": os.O_RDWR,
    "directory": os.O_RDONLY,
    "listing": os.O_RDONLY | os.O_NONBLOCK | os.O_DIRECTORY,
}


class Record(NamedTuple):
    label: str
    error: Errno | None


class Section(NamedTuple):
    label: str
    # When it got the lock, on the monotonic clock that all hosts share.
    entered: float
    # The labels that it found in each cell.
    seen: dict
    error: Errno | None


class Worked(NamedTuple):
    """One call of a thread that an outage may interrupt."""

    # Its error, or the attributes of a file that it has made or has given a time.
    result: object
    # When it began and returned, and when its thread knew the result, on the monotonic clock.
    began: float
    ended: float
    learned: float


def cell_path(cell):
    return f"{TOP}/cells/{cell}"


def cell_kind(cell):
    """A cell holds a list of labels. Its name, such as `append-2`, says how a section adds one."""
    return cell.split("-")[0]


class JobProcess(Process):
    """A process on a mount. With `keep`, a task leaves its files open for its next round."""

    def __init__(self, proc, handles):
        super().__init__(proc, handles)
        self._numbers = itertools.count()
        self._kept, self._mapped = {}, {}
        self._offsets = Counter()

    def _label(self, writer):
        return f"{writer}-{next(self._numbers):06}"

    @contextlib.contextmanager
    def _opened(self, path, how, keep=False):
        file = self._kept.get((path, how))
        if file is None:
            if how == "tmpfile":
                file = linux.open_nameless(os.path.dirname(path))
            else:
                file = os.open(path, _OPEN_FLAGS[how], 0o644)
            if how == "unlinked":
                os.unlink(path)
        if keep:
            self._kept[path, how] = file
        try:
            yield file
        finally:
            if (path, how) not in self._kept:
                os.close(file)

    def _write_all(self, file, data, offset=-1, pieces=1, sync=False, ring=False):
        calls = self.ring if ring else os
        while data:
            count = calls.pwritev(file, split(data, pieces), offset)
            data, offset = data[count:], offset if offset < 0 else offset + count
        if sync:
            calls.fsync(file)

    def rest(self, seconds):
        time.sleep(seconds)

    def end_job(self):
        """Syncs and closes the kept files. Returns their errors, and the contents of those without a name, by path."""
        errors, contents = {}, {}
        while self._mapped:
            linux.munmap(self._mapped.popitem()[1], MAPPED_BYTES)
        while self._kept:
            (path, how), file = self._kept.popitem()
            try:
                with contextlib.ExitStack() as stack:
                    stack.callback(os.close, file)
                    if how in ("tmpfile", "unlinked"):
                        contents[path] = audit.read_all(file)
                    os.fsync(file)
            except OSError as error:
                errors[path] = Errno.of(error)
        return errors, contents

    def work(self, calls):
        """Makes calls until one fails."""
        done = []
        for step in calls:
            began, ended, result = time.monotonic(), None, None
            try:
                getattr(self, step.name)(**step.arguments)
                ended = time.monotonic()
                if step.name in ("open", "write", "truncate", "mkdir", "symlink"):
                    result = self.stat(step.get("fd"), step.get("path"))
            except OSError as error:
                now = time.monotonic()
                return [*done, Worked(None if ended else Errno.of(error), began, ended or now, now)]
            done.append(Worked(result, began, ended, time.monotonic()))
        return done

    # ---- records ----

    def record(self, writer, path, how, size, keep=False, **manner):
        """Adds a record to a file. With `create`, the path is a directory, and each record gets a file in it."""
        label = self._label(writer)
        offset = -1 if how in ("append", "create") else self._offsets[path, how]
        self._offsets[path, how] += size
        try:
            with self._opened(f"{path}/{label}" if how == "create" else path, how, keep) as file:
                self._write_all(file, content.record(label, size), offset, **manner)
        except OSError as error:
            return Record(label, Errno.of(error))
        return Record(label, None)

    def follow(self, path, keep=False):
        """Reads on from where the last round has stopped. Returns the offset and the bytes."""
        offset = self._offsets[path, "read"]
        with self._opened(path, "read", keep) as file:
            data = os.pread(file, 1 << 18, offset)
        self._offsets[path, "read"] += len(data)
        return offset, data

    def collect(self, path):
        """The content of a file, or of all files of a directory."""
        paths = [f"{path}/{name}" for name in sorted(os.listdir(path))] if os.path.isdir(path) else [path]
        return b"".join(map(audit.read_file, paths))

    # ---- critical sections ----

    def section(self, writer, lock, reads, writes, synced=(), keep=False, wait=False):
        """Under the lock, reads some cells and adds its label to others. Returns None if the lock is taken."""
        label, entered, seen = self._label(writer), None, {}
        try:
            with _name_lock(lock) if lock in NAME_LOCKS else self._kernel_lock(lock, keep, wait) as is_held:
                if not is_held:
                    return None
                entered = time.monotonic()
                for cell in reads:
                    seen[cell] = self.read_cell(cell, keep)
                for cell in writes:
                    self._add(cell, label, seen, keep, cell in synced)
        except OSError as error:
            if entered is None:
                raise
            return Section(label, entered, seen, Errno.of(error))
        return Section(label, entered, seen, None)

    @contextlib.contextmanager
    def _kernel_lock(self, kind, keep, wait):
        request = fcntl.lockf if kind == "fcntl" else fcntl.flock
        target = (os.path.dirname(TOKEN), kind) if kind in DIRECTORY_LOCKS else (TOKEN, "update")
        with self._opened(*target, keep) as file:
            try:
                request(file, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
            except BlockingIOError:
                yield False
                return
            try:
                yield True
            finally:
                # Otherwise the close releases it.
                if target in self._kept:
                    request(file, fcntl.LOCK_UN)

    def _mapping(self, path):
        if path not in self._mapped:
            with self._opened(path, "update", keep=True) as file:
                protection = mmap.PROT_READ | mmap.PROT_WRITE
                self._mapped[path] = linux.mmap(MAPPED_BYTES, protection, mmap.MAP_SHARED, file, 0)
        return self._mapped[path]

    def read_cell(self, cell, keep=False):
        path, kind = cell_path(cell), cell_kind(cell)
        if kind == "names":
            return sorted(os.listdir(path))
        if kind == "mapped":
            data = self._load(self._mapping(path), MAPPED_BYTES).rstrip(b"\0")
        else:
            with self._opened(path, "read", keep and kind != "replace") as file:
                data = audit.read_all(file)
        return data.decode("latin-1").split()

    def _add(self, cell, label, seen, keep, sync):
        path, kind = cell_path(cell), cell_kind(cell)
        if kind not in ("append", "names") and cell not in seen:
            seen[cell] = self.read_cell(cell, keep)
        line = f"{label}\n".encode()
        whole = "".join(f"{earlier}\n" for earlier in seen.get(cell, [])).encode("latin-1") + line
        if kind == "mapped":
            self._store(self._mapping(path), whole[:MAPPED_BYTES])
            # docs/guide/sharing.md asks for this, because the lock is on another file.
            linux.msync(self._mapping(path), MAPPED_BYTES)
            return
        target, how, data = {
            "append": (path, "append", line),
            "overwrite": (path, "write", whole),
            "rewrite": (path, "rewrite", whole),
            "replace": (f"{path}.{label}", "create", whole),
            "names": (f"{path}/{label}", "create", line),
        }[kind]
        with self._opened(target, how, keep and kind in ("append", "overwrite")) as file:
            self._write_all(file, data, -1 if kind == "append" else 0, sync=sync)
        if kind == "replace":
            os.rename(target, path)


@contextlib.contextmanager
def _name_lock(kind):
    take, release = {
        "mkdir": (lambda: os.mkdir(_LOCK), os.rmdir),
        "excl": (lambda: os.close(os.open(_LOCK, _OPEN_FLAGS["create"])), os.unlink),
        "link": (lambda: os.link(TOKEN, _LOCK), os.unlink),
        "rename": (
            lambda: linux.rename(None, TOKEN, None, _LOCK, linux.RENAME["NOREPLACE"]),
            lambda path: os.rename(path, TOKEN),
        ),
    }[kind]
    try:
        take()
    except (FileExistsError, FileNotFoundError) as error:
        if isinstance(error, FileNotFoundError) and kind != "rename":
            raise
        yield False
        return
    try:
        yield True
    finally:
        release(_LOCK)
