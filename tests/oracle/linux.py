"""System calls and constants that Python's standard library lacks."""

import contextlib
import ctypes
import os
import platform
import signal
import struct
import time

PAGE = os.sysconf("SC_PAGE_SIZE")
VERSION = tuple(int(part) for part in platform.release().replace("-", ".").split(".")[:2])
HAS_FUSE_TMPFILE = VERSION >= (6, 1)
AT_FDCWD = -100
# The size of the largest `struct file_handle`.
HANDLE_BYTES = 8 + 128
FALLOCATE = {"KEEP_SIZE": 1, "PUNCH_HOLE": 2, "COLLAPSE_RANGE": 8, "ZERO_RANGE": 16, "INSERT_RANGE": 32}
RENAME = {"NOREPLACE": 1, "EXCHANGE": 2}

_AT_EMPTY_PATH, _AT_STATX_DONT_SYNC, _STATX_SIZE = 0x1000, 0x4000, 0x200
_NAMESPACES = {"mnt": 0x20000, "pid": 0x20000000, "net": 0x40000000}
_MS_BIND, _MS_SHARED = 1 << 12, 1 << 20
_MS_REMOUNT, _MS_REC, _MS_PRIVATE, _MS_SYNC = 32, 1 << 14, 1 << 18, 4
_MNT_FORCE, _MNT_DETACH = 1, 2
_PR_SET_PDEATHSIG, _PR_SET_NAME = 1, 15
_NUMBERS = {
    "x86_64": {"getdents64": 217, "io_setup": 206, "io_getevents": 208, "io_submit": 209},
    "aarch64": {"getdents64": 61, "io_setup": 0, "io_getevents": 4, "io_submit": 2},
}[platform.machine()] | {"io_uring_setup": 425, "io_uring_enter": 426}

_libc = ctypes.CDLL(None, use_errno=True)


def _invoke(name, *arguments, returns=ctypes.c_int):
    """Calls a function of the C library. Numbers are passed as `long`, and -1 becomes an OSError."""
    function = getattr(_libc, name)
    function.restype = returns
    result = function(*(ctypes.c_long(value) if isinstance(value, int) else value for value in arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), name)
    return result


def syscall(name, *arguments):
    return _invoke("syscall", _NUMBERS[name], *arguments, returns=ctypes.c_long)


def fallocate(fd, mode, offset, size):
    _invoke("fallocate", fd, mode, offset, size)


def cached_size(fd):
    """The kernel's size of a file. It sends no request."""
    answer = ctypes.create_string_buffer(256)
    _invoke("statx", fd, b"", _AT_EMPTY_PATH | _AT_STATX_DONT_SYNC, _STATX_SIZE, answer)
    return struct.unpack_from("=Q", answer, 40)[0]


def sync_file_range(fd):
    _invoke("sync_file_range", fd, 0, 0, 7)


def rename(old_at, old, new_at, new, flags):
    old_at, new_at = (AT_FDCWD if fd is None else fd for fd in (old_at, new_at))
    _invoke("renameat2", old_at, os.fsencode(old), new_at, os.fsencode(new), flags)


def inotify():
    return _invoke("inotify_init1", os.O_CLOEXEC)


def add_watch(fd, path, mask):
    return _invoke("inotify_add_watch", fd, os.fsencode(path), mask)


def fanotify(directory, mask):
    """A fanotify group with an inode mark for the files in a directory. Each event has a readable descriptor."""
    cloexec, add, on_child = 1, 1, 0x8000000
    fd = _invoke("fanotify_init", cloexec, os.O_RDONLY)
    _invoke("fanotify_mark", fd, add, mask | on_child, AT_FDCWD, os.fsencode(directory))
    return fd


def name_to_handle(at, path):
    """The `struct file_handle` of a path, or of the descriptor `at` if the path is empty."""
    handle = ctypes.create_string_buffer(struct.pack("I", HANDLE_BYTES - 8), HANDLE_BYTES)
    mount, flags = ctypes.c_int(), 0 if path else _AT_EMPTY_PATH
    _invoke("name_to_handle_at", AT_FDCWD if at is None else at, os.fsencode(path), handle, ctypes.byref(mount), flags)
    return handle.raw


def open_by_handle(handle, flags):
    """Opens a file on the mount of the working directory."""
    return _invoke("open_by_handle_at", AT_FDCWD, handle, flags | os.O_CLOEXEC)


def getdents(fd, size):
    """The next entries of a directory stream that fit `size` bytes, as (name, inode number, type)."""
    buffer = ctypes.create_string_buffer(size)
    data = buffer[: syscall("getdents64", fd, buffer, size)]
    entries, at = [], 0
    while at < len(data):
        inode, _, length, kind = struct.unpack_from("QqHB", data, at)
        entries.append((os.fsdecode(data[at + 19 : at + length].split(b"\0")[0]), inode, kind))
        at += length
    return entries


def mmap(size, protection, flags, fd, offset):
    """Unlike Python's mmap, this neither calls fstat nor duplicates the descriptor."""
    return _invoke("mmap", 0, size, protection, flags, fd, offset, returns=ctypes.c_long)


def msync(address, size):
    _invoke("msync", address, size, _MS_SYNC)


def munmap(address, size):
    _invoke("munmap", address, size)


def memory(address, size):
    return (ctypes.c_char * size).from_address(address)


def address_of(buffer):
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


class Aio:
    """A context of Linux's native asynchronous I/O."""

    DEPTH = 32

    def __init__(self):
        self._context = ctypes.c_ulong()
        syscall("io_setup", self.DEPTH, ctypes.byref(self._context))

    def submit(self, fd, writes, requests):
        """Starts one transfer for each (address, size, offset)."""
        blocks = [
            ctypes.create_string_buffer(struct.pack("QIIHhIQQqQII", number, 0, 0, writes, 0, fd, *request, 0, 0, 0))
            for number, request in enumerate(requests)
        ]
        pointers = (ctypes.c_void_p * len(blocks))(*map(ctypes.addressof, blocks))
        return syscall("io_submit", self._context, len(blocks), pointers)

    def wait(self, count):
        """The results of `count` transfers, in the order of their submission."""
        buffer, events = ctypes.create_string_buffer(32 * count), []
        while left := count - len(events):
            # A signal ends the wait on every file system, but not the transfers.
            with contextlib.suppress(InterruptedError):
                done = syscall("io_getevents", self._context, left, left, buffer, 0)
                events += struct.iter_unpack("QQqq", buffer[: 32 * done])
        return [result for _, _, result, _ in sorted(events)]


def errno_of_thread():
    """The C library's variable, which Python's own calls set."""
    return ctypes.c_int.from_address(_invoke("__errno_location", returns=ctypes.c_long))


@contextlib.contextmanager
def timer(number, first_ns, period_ns):
    """Sends this process a signal periodically. Both times are below a second."""
    created = ctypes.c_void_p()
    _invoke("timer_create", time.CLOCK_MONOTONIC, struct.pack("8xi52x", number), ctypes.byref(created))
    try:
        _invoke("timer_settime", created, 0, struct.pack("4q", 0, period_ns, 0, first_ns), 0)
        yield
    finally:
        _invoke("timer_delete", created)


def set_thread_name(name):
    _invoke("prctl", _PR_SET_NAME, os.fsencode(name), 0, 0, 0)


def die_with_parent():
    _invoke("prctl", _PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)


def unshare(kind):
    _invoke("unshare", _NAMESPACES[kind])


def enter_namespace(fd):
    _invoke("setns", fd, 0)


@contextlib.contextmanager
def new_namespace(kind):
    """The processes that start meanwhile are in a new namespace. Yields a descriptor of the outer one."""
    outer = os.open(f"/proc/self/ns/{kind}", os.O_RDONLY)
    unshare(kind)
    try:
        yield outer
    finally:
        enter_namespace(outer)
        os.close(outer)


def mount_own_proc():
    """Makes /proc show only this process's PID namespace."""
    unshare("mnt")
    _invoke("mount", b"proc", b"/proc", b"proc", 0, 0)


def take_boot_id(file):
    """Makes this process see the boot id in a file, so that it seems to run on another host."""
    unshare("mnt")
    _invoke("mount", os.fsencode(file), b"/proc/sys/kernel/random/boot_id", 0, _MS_BIND, 0)


def share_mounts_below(path):
    """Mounts below the path then appear in all copies of this mount namespace."""
    _invoke("mount", os.fsencode(path), os.fsencode(path), 0, _MS_BIND, 0)
    _invoke("mount", b"none", os.fsencode(path), 0, _MS_SHARED, 0)


def enter_private_mount_namespace():
    unshare("mnt")
    _invoke("mount", b"none", b"/", 0, _MS_REC | _MS_PRIVATE, 0)


def remount(path):
    """Changes no option, but makes the kernel evict the unused names and inodes of this one file system."""
    kept = os.statvfs(path).f_flag & (os.ST_NOSUID | os.ST_NODEV | os.ST_SYNCHRONOUS | os.ST_NOATIME)
    _invoke("mount", b"none", os.fsencode(path), 0, _MS_REMOUNT | kept, 0)


def detach(path, abort=False):
    """Unmounts lazily. `abort` also fails the requests that a FUSE server has not answered."""
    _invoke("umount2", os.fsencode(path), _MNT_DETACH | (_MNT_FORCE if abort else 0))


def open_nameless(directory: str) -> int:
    """A new file without a name. Where FUSE lacks `O_TMPFILE`, it has one for a moment."""
    if HAS_FUSE_TMPFILE:
        return os.open(directory, os.O_RDWR | os.O_TMPFILE, 0o644)
    path = os.path.join(directory, os.urandom(8).hex())
    file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644)
    os.unlink(path)
    return file
