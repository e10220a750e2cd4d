"""The calls of a program, as one process makes them. The same code runs on a mount and on ext4.

`fd`, `to`, `at`, `view` and `child` are slots that hold the process's descriptors, mappings and running programs.
`handle` and `keep` are slots of file handles, which all processes share. A call makes no system call beyond those that it
is named for, because an extra `fstat` would refresh the caches under test.
"""

import errno
import fcntl
import functools
import mmap
import os
import stat
import struct
import subprocess
from typing import NamedTuple

import audit
import content
import linux
import signals
from results import Attributes, Errno
from ring import Ring

_FLOCK = "hhqqi4x"


class View(NamedTuple):
    """A shared mapping."""

    address: int
    size: int
    offset: int


def _flags(text, prefix):
    return sum(getattr(os, prefix + name) for name in text.split("|") if name)


def _bits(text, values):
    return sum(values[name] for name in text.split("|") if name)


def split(buffer, pieces):
    step = max(1, -(-len(buffer) // pieces))
    return [memoryview(buffer)[at : at + step] for at in range(0, len(buffer), step)] or [buffer]


def _until_done(size, transfer):
    """Repeats `transfer(done, left)`, which may be short on any file system."""
    done = 0
    while done < size and (count := transfer(done, size - done)):
        done += count
    return done


class Process:
    def __init__(self, proc, handles):
        # A descriptor of /proc, which is outside the process's root.
        self._proc = proc
        self._handles = handles
        self._scratch = os.memfd_create("scratch")
        self._aio = None
        self._transfers = None
        self.fds, self.views, self.children = {}, {}, {}

    @functools.cached_property
    def ring(self):
        return Ring()

    def _at(self, slot):
        return None if slot is None else self.fds[slot]

    def _file(self, fd, path):
        return path if fd is None else self.fds[fd]

    def _where(self, fd, path, at, follow):
        """The arguments that name a file for os.stat and its relatives."""
        if fd is not None:
            return {"path": self.fds[fd]}
        return {"path": path, "dir_fd": self._at(at), "follow_symlinks": follow}

    # ---- descriptors ----

    def open(self, fd, path, flags, mode=0o644, at=None):
        return self._keep(fd, os.open(path, _flags(flags, "O_") | os.O_NONBLOCK, mode, dir_fd=self._at(at)))

    def _keep(self, fd, opened):
        try:
            os.lseek(opened, 0, os.SEEK_CUR)
        except OSError as error:
            # A named pipe connects the processes of one kernel, so no process keeps one open.
            if error.errno == errno.ESPIPE:
                with open(opened, "wb", buffering=0) as pipe:
                    return pipe.write(b"x")
        self.fds[fd] = opened
        return None

    def reopen(self, fd, to, flags):
        self.fds[to] = os.open(f"self/fd/{self.fds[fd]}", _flags(flags, "O_") | os.O_NONBLOCK, dir_fd=self._proc)

    def dup(self, fd, to):
        self.fds[to] = os.dup(self.fds[fd])

    def close(self, fd):
        os.close(self.fds.pop(fd))

    def set_append(self, fd, on):
        fcntl.fcntl(self.fds[fd], fcntl.F_SETFL, os.O_APPEND if on else 0)

    def seek(self, fd, offset, whence):
        return os.lseek(self.fds[fd], offset, getattr(os, "SEEK_" + whence))

    # ---- file handles ----

    def name_to_handle(self, keep, fd=None, path="", at=None):
        self._handles.put(keep, linux.name_to_handle(self._at(at if fd is None else fd), path))

    def _open_handle(self, handle, flags):
        return linux.open_by_handle(self._handles.handle(handle), _flags(flags, "O_") | os.O_NONBLOCK)

    def open_handle(self, fd, handle, flags):
        return self._keep(fd, self._open_handle(handle, flags))

    def probe_handle(self, handle, flags):
        """Opens a file by its handle, and returns its attributes."""
        file = self._open_handle(handle, flags)
        try:
            return Attributes.of(os.fstat(file))
        finally:
            os.close(file)

    # ---- data ----

    def write(self, fd, size, tag, offset=None, pieces=1, flags="", then_stat=False, ring=False):
        file, data = self.fds[fd], content.pattern(tag, size)
        with signals.changing(file):
            if ring or flags or (offset is not None and pieces > 1):
                calls = self.ring if ring else os
                count = calls.pwritev(file, split(data, pieces), -1 if offset is None else offset, _flags(flags, "RWF_"))
            elif pieces > 1:
                count = os.writev(file, split(data, pieces))
            else:
                count = os.write(file, data) if offset is None else os.pwrite(file, data, offset)
        result = {"count": count, "position": os.lseek(file, 0, os.SEEK_CUR)}
        return result | ({"written": Attributes.of(os.fstat(file))} if then_stat and count else {})

    def read(self, fd, size, offset=None, pieces=1, ring=False):
        file, buffer = self.fds[fd], bytearray(size)
        count = (self.ring if ring else os).preadv(file, split(buffer, pieces), -1 if offset is None else offset)
        return {"data": bytes(buffer[:count]), "position": os.lseek(file, 0, os.SEEK_CUR)}

    def put(self, path, size, tag, pieces=1, mode=0o644, sync=False, runs=False, at=None):
        """Writes a whole file, as a shell's `>` does. With `runs` it is an executable."""
        data = content.executable(tag) if runs else content.pattern(tag, size)
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NONBLOCK, mode, dir_fd=self._at(at))
        try:
            with signals.changing(file):
                count = sum(os.write(file, piece) for piece in split(data, pieces))
            if sync:
                os.fsync(file)
            return count
        finally:
            os.close(file)

    def get(self, path, at=None):
        return audit.read_file(path, self._at(at))

    def probe(self, path, flags="RDONLY", at=None):
        """Opens a file, and returns its type."""
        file = os.open(path, _flags(flags, "O_") | os.O_NONBLOCK, dir_fd=self._at(at))
        try:
            return stat.S_IFMT(os.fstat(file).st_mode)
        finally:
            os.close(file)

    def direct(self, path, offset, size, tag=None):
        """Reads with O_DIRECT, or writes if there is a tag."""
        buffer = mmap.mmap(-1, size)
        file = os.open(path, (os.O_RDONLY if tag is None else os.O_RDWR) | os.O_DIRECT | os.O_NONBLOCK)
        try:
            if tag is None:
                return buffer[: os.preadv(file, [buffer], offset)]
            buffer.write(content.pattern(tag, size))
            with signals.changing(file):
                return os.pwritev(file, [buffer], offset)
        finally:
            os.close(file)

    def submit(self, path, offset, size, count, tag=None):
        """Starts asynchronous direct reads, or writes if there is a tag. `reap` must follow."""
        self._aio = self._aio or linux.Aio()
        buffer = mmap.mmap(-1, size * count)
        if tag is not None:
            buffer.write(content.pattern(tag, size * count))
        requests = [(linux.address_of(buffer) + at, size, offset + at) for at in range(0, size * count, size)]
        file = os.open(path, (os.O_RDONLY if tag is None else os.O_RDWR) | os.O_DIRECT | os.O_NONBLOCK)
        try:
            submitted = self._aio.submit(file, tag is not None, requests)
        except OSError:
            os.close(file)
            raise
        self._transfers = (file, buffer, size, submitted)
        return submitted

    def reap(self):
        if self._transfers is None:
            return None
        (file, buffer, size, submitted), self._transfers = self._transfers, None
        counts = self._aio.wait(submitted)
        os.close(file)
        data = b"".join(buffer[number * size :][: max(0, count)] for number, count in enumerate(counts))
        return {"counts": counts, "data": data}

    def aio(self, **arguments):
        self.submit(**arguments)
        return self.reap()

    def send(self, fd, offset, size, how):
        """Reads through the page cache, with sendfile or splice."""
        os.ftruncate(self._scratch, 0)
        count = self._transfer(how, self.fds[fd], offset, self._scratch, 0, size)
        return os.pread(self._scratch, count, 0)

    def receive(self, fd, offset, size, tag, how):
        """Writes with sendfile or splice."""
        os.pwrite(self._scratch, content.pattern(tag, size), 0)
        with signals.changing(self.fds[fd]):
            return self._transfer(how, self._scratch, 0, self.fds[fd], offset, size)

    def copy(self, fd, offset, to, to_offset, size, how):
        with signals.changing(self.fds[to]):
            return self._transfer(how, self.fds[fd], offset, self.fds[to], to_offset, size)

    def _transfer(self, how, source, offset, target, target_offset, size):
        if how == "copy_file_range":
            return _until_done(
                size, lambda done, left: os.copy_file_range(source, target, left, offset + done, target_offset + done)
            )
        if how == "sendfile":
            os.lseek(target, target_offset, os.SEEK_SET)
            return _until_done(size, lambda done, left: os.sendfile(target, source, offset + done, left))
        reader, writer = os.pipe()

        def through_pipe(done, left):
            count = os.splice(source, writer, left, offset_src=offset + done)
            start = target_offset + done
            return _until_done(count, lambda moved, rest: os.splice(reader, target, rest, offset_dst=start + moved))

        try:
            return _until_done(size, through_pipe)
        finally:
            os.close(reader)
            os.close(writer)

    def truncate(self, size, fd=None, path=None):
        with signals.changing(None if fd is None else self.fds[fd]):
            os.truncate(self._file(fd, path), size)

    def fallocate(self, fd, offset, size, mode=""):
        linux.fallocate(self.fds[fd], _bits(mode, linux.FALLOCATE), offset, size)

    def find_holes(self, fd, offset):
        """Checks SEEK_DATA and SEEK_HOLE against the content. Each file system has its own granularity of holes."""
        file = self.fds[fd]
        position = os.lseek(file, 0, os.SEEK_CUR)

        def find(whence, start):
            try:
                return os.lseek(file, start, whence)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                return max(os.fstat(file).st_size, start)

        try:
            data, hole = find(os.SEEK_DATA, offset), find(os.SEEK_HOLE, offset)
            after_hole = find(os.SEEK_DATA, hole)
            size = os.fstat(file).st_size
            return {
                "in range": offset <= min(data, hole) and max(data, hole) <= max(size, offset),
                "skips data": bool(os.pread(file, max(0, data - offset), offset).strip(b"\0")),
                "hole has data": bool(os.pread(file, max(1, after_hole - hole), hole).strip(b"\0")),
            }
        finally:
            os.lseek(file, position, os.SEEK_SET)

    def sync(self, fd, how="fsync", ring=False):
        fsync = self.ring.fsync if ring else os.fsync
        {"fsync": fsync, "fdatasync": os.fdatasync, "sync_file_range": linux.sync_file_range}[how](self.fds[fd])

    def advise(self, fd, advice):
        os.posix_fadvise(self.fds[fd], 0, 0, getattr(os, "POSIX_FADV_" + advice))

    # ---- mappings ----
    # The kernel copies to and from them, so that a bad page gives EFAULT instead of SIGBUS.

    def mmap(self, view, fd, size, offset=0, writable=False):
        protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        self.views[view] = View(linux.mmap(size, protection, mmap.MAP_SHARED, self.fds[fd], offset), size, offset)

    def _load(self, address, size):
        return os.pread(self._scratch, os.pwrite(self._scratch, linux.memory(address, size), 0), 0)

    def _store(self, address, data):
        os.pwrite(self._scratch, data, 0)
        return os.preadv(self._scratch, [linux.memory(address, len(data))], 0)

    def load(self, view, offset, size):
        return self._load(self.views[view].address + offset, size)

    def store(self, view, offset, size, tag, sync=False):
        count = self._store(self.views[view].address + offset, content.pattern(tag, size))
        if sync:
            self.msync(view)
        return count

    def msync(self, view):
        linux.msync(self.views[view].address, self.views[view].size)

    def munmap(self, view):
        address, size, _ = self.views.pop(view)
        linux.munmap(address, size)

    def map_privately(self, fd, offset, size, tag):
        """Changes the first half of a range in a private mapping, and returns the range."""
        address = linux.mmap(offset + size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE, self.fds[fd], 0)
        try:
            self._store(address + offset, content.pattern(tag, size // 2))
            return self._load(address + offset, size)
        finally:
            linux.munmap(address, offset + size)

    # ---- locks ----

    def lock(self, fd, kind, start, size, ofd=False, wait=False):
        request = struct.pack(_FLOCK, getattr(fcntl, "F_" + kind), os.SEEK_SET, start, size, 0)
        command = ("F_OFD_SETLK" if ofd else "F_SETLK") + ("W" if wait else "")
        fcntl.fcntl(self.fds[fd], getattr(fcntl, command), request)

    def test_lock(self, fd, kind, start, size, ofd=False):
        """Whether a lock conflicts. POSIX leaves open which of several is reported."""
        request = struct.pack(_FLOCK, getattr(fcntl, "F_" + kind), os.SEEK_SET, start, size, 0)
        answer = fcntl.fcntl(self.fds[fd], fcntl.F_OFD_GETLK if ofd else fcntl.F_GETLK, request)
        return struct.unpack(_FLOCK, answer)[0] != fcntl.F_UNLCK

    def flock(self, fd, kind, wait=False):
        fcntl.flock(self.fds[fd], getattr(fcntl, "LOCK_" + kind) | (0 if wait else fcntl.LOCK_NB))

    # ---- names ----

    def mkdir(self, path, mode=0o755, at=None):
        os.mkdir(path, mode, dir_fd=self._at(at))

    def rmdir(self, path, at=None):
        os.rmdir(path, dir_fd=self._at(at))

    def unlink(self, path, at=None):
        os.unlink(path, dir_fd=self._at(at))

    def rename(self, path, new, flags="", at=None, new_at=None):
        linux.rename(self._at(at), path, self._at(new_at), new, _bits(flags, linux.RENAME))

    def link(self, new, path=None, fd=None, at=None, new_at=None):
        if fd is None:
            os.link(path, new, src_dir_fd=self._at(at), dst_dir_fd=self._at(new_at), follow_symlinks=False)
        else:
            os.link(f"self/fd/{self.fds[fd]}", new, src_dir_fd=self._proc, dst_dir_fd=self._at(new_at))

    def symlink(self, path, target, at=None):
        os.symlink(target, path, dir_fd=self._at(at))

    def readlink(self, path, at=None):
        return os.readlink(path, dir_fd=self._at(at))

    def mknod(self, path, kind, at=None):
        os.mknod(path, getattr(stat, "S_IF" + kind) | 0o640, os.makedev(0, 1), dir_fd=self._at(at))

    # ---- directories ----

    def chdir(self, fd=None, path=None):
        os.chdir(self._file(fd, path))

    def getcwd(self):
        return os.getcwd()

    def opendir(self, fd, path, at=None):
        self.fds[fd] = os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=self._at(at))

    def readdir(self, fd, size):
        return [name for name, _, _ in linux.getdents(self.fds[fd], size)]

    def rewinddir(self, fd):
        os.lseek(self.fds[fd], 0, os.SEEK_SET)

    def listdir(self, path, at=None):
        return sorted((name, kind) for name, _, kind in audit.entries(path, self._at(at)))

    # ---- attributes ----

    def stat(self, fd=None, path=None, at=None, follow=False):
        return Attributes.of(os.stat(**self._where(fd, path, at, follow)))

    def access(self, path, rights, at=None):
        return os.access(path, rights, dir_fd=self._at(at), effective_ids=True)

    def chmod(self, mode, fd=None, path=None, at=None):
        os.chmod(mode=mode, **self._where(fd, path, at, True))

    def chown(self, owner, group, fd=None, path=None, at=None):
        os.chown(uid=owner, gid=group, **self._where(fd, path, at, False))

    def utimens(self, times=None, fd=None, path=None, at=None):
        where = self._where(fd, path, at, False)
        os.utime(**where, **({} if times is None else {"ns": times}))

    def setxattr(self, key, size, tag, flags=0, fd=None, path=None):
        os.setxattr(self._file(fd, path), key, content.pattern(tag, size), flags, follow_symlinks=fd is not None)

    def getxattr(self, key, fd=None, path=None):
        return os.getxattr(self._file(fd, path), key, follow_symlinks=fd is not None)

    def listxattr(self, fd=None, path=None):
        return sorted(os.listxattr(self._file(fd, path), follow_symlinks=fd is not None))

    def removexattr(self, key, fd=None, path=None):
        os.removexattr(self._file(fd, path), key, follow_symlinks=fd is not None)

    def set_acl(self, kind, entries, fd=None, path=None):
        os.setxattr(self._file(fd, path), "system.posix_acl_" + kind, content.acl(entries))

    # ---- processes ----

    def execute(self, child, path):
        self.children[child] = subprocess.Popen([path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        return self.children[child].stdout.read(content.TAG_BYTES)

    def ask(self, child):
        self.children[child].stdin.write(b"?")
        return self.children[child].stdout.read(content.TAG_BYTES)

    def finish(self, child):
        running = self.children.pop(child)
        running.communicate()
        return running.returncode

    def set_name(self, name):
        linux.set_thread_name(name)

    # ---- for the tester's own use ----

    def audit(self, root="/"):
        return audit.tree(root)

    def list_snapshots(self):
        return sorted(os.listdir("/.snapshots"))

    def try_mount(self):
        file = linux.open_nameless("/")
        try:
            os.write(file, b"x")
            os.fsync(file)
        finally:
            os.close(file)

    def inspect(self, paths):
        """Unlike `audit`, this lists no directory. A listing refreshes the kernel's state of each entry."""
        return {path: audit.metadata(path) for path in paths}

    def drop_caches(self):
        linux.remount("/")

    def describe_descriptors(self):
        """The state of each descriptor, which a race may have changed without a trace in the tree."""
        return {f"fd {slot}": audit.descriptor(file) for slot, file in self.fds.items()}

    def exit(self):
        for child in list(self.children):
            self.finish(child)
        for view in list(self.views):
            self.munmap(view)
        for fd in list(self.fds):
            self.close(fd)


class ReferenceProcess(Process):
    """A process on ext4, which also tells the tester what its slots refer to."""

    def __init__(self, proc, handles):
        super().__init__(proc, handles)
        # An O_PATH descriptor for each mapping. Closing one releases no locks.
        self._mapped = {}

    def mmap(self, view, fd, **arguments):
        super().mmap(view, fd, **arguments)
        self._mapped[view] = os.open(f"self/fd/{self.fds[fd]}", os.O_PATH, dir_fd=self._proc)

    def munmap(self, view):
        super().munmap(view)
        os.close(self._mapped.pop(view))

    def name_to_handle(self, keep, fd=None, path="", at=None):
        super().name_to_handle(keep, fd, path, at)
        self._handles.put(keep, self._handles.handle(keep), self.stat(fd, path, at).mode)

    def _describe_handle(self, slot):
        try:
            return self.probe_handle(slot, "PATH")
        except OSError:
            return None

    def drop_caches(self):
        """No result of ext4 depends on its caches."""

    def describe_slots(self):
        def describe(file):
            return Attributes.of(os.fstat(file)), fcntl.fcntl(file, fcntl.F_GETFL)

        return {
            "cwd": Attributes.of(os.stat(".")),
            "fds": {slot: describe(file) for slot, file in self.fds.items()},
            "views": {slot: (Attributes.of(os.fstat(file)), self.views[slot]) for slot, file in self._mapped.items()},
            "children": set(self.children),
            # The file's mode, and its attributes unless the handle is stale.
            "handles": {slot: (mode, self._describe_handle(slot)) for slot, mode in self._handles.modes().items()},
        }

    def describe_stream(self, fd):
        try:
            return {(name, inode) for name, inode, _ in audit.entries(".", self.fds[fd])}
        except OSError as error:
            return Errno.of(error)
