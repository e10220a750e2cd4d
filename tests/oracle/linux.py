"""System calls and constants that Python's standard library lacks."""

import ctypes
import os
import platform
import signal
import struct

PAGE = os.sysconf("SC_PAGE_SIZE")
VERSION = tuple(int(part) for part in platform.release().replace("-", ".").split(".")[:2])
AT_FDCWD = -100
# The size of the largest `struct file_handle`.
HANDLE_BYTES = 8 + 128
FALLOCATE = {"KEEP_SIZE": 1, "PUNCH_HOLE": 2, "COLLAPSE_RANGE": 8, "ZERO_RANGE": 16, "INSERT_RANGE": 32}
RENAME = {"NOREPLACE": 1, "EXCHANGE": 2}

_AT_EMPTY_PATH = 0x1000
_CLONE_NEWNS = 0x20000
_MS_REMOUNT, _MS_REC, _MS_PRIVATE, _MS_SYNC = 32, 1 << 14, 1 << 18, 4
_MNT_FORCE, _MNT_DETACH = 1, 2
_PR_SET_PDEATHSIG, _PR_SET_NAME = 1, 15
_NUMBERS = {
    "x86_64": {"getdents64": 217, "io_setup": 206, "io_getevents": 208, "io_submit": 209},
    "aarch64": {"getdents64": 61, "io_setup": 0, "io_getevents": 4, "io_submit": 2},
}[platform.machine()]

_libc = ctypes.CDLL(None, use_errno=True)


def _invoke(name, *arguments, returns=ctypes.c_int):
    """Calls a function of the C library. Numbers are passed as `long`, and -1 becomes an OSError."""
    function = getattr(_libc, name)
    function.restype = returns
    result = function(*(ctypes.c_long(value) if isinstance(value, int) else value for value in arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), name)
    return result


def _syscall(name, *arguments):
    return _invoke("syscall", _NUMBERS[name], *arguments, returns=ctypes.c_long)


def fallocate(fd, mode, offset, size):
    _invoke("fallocate", fd, mode, offset, size)


def sync_file_range(fd):
    _invoke("sync_file_range", fd, 0, 0, 7)


def rename(old_at, old, new_at, new, flags):
    old_at, new_at = (AT_FDCWD if fd is None else fd for fd in (old_at, new_at))
    _invoke("renameat2", old_at, os.fsencode(old), new_at, os.fsencode(new), flags)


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
    data = buffer[: _syscall("getdents64", fd, buffer, size)]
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
        _syscall("io_setup", self.DEPTH, ctypes.byref(self._context))

    def submit(self, fd, writes, requests):
        """Starts one transfer for each (address, size, offset)."""
        blocks = [
            ctypes.create_string_buffer(struct.pack("QIIHhIQQqQII", number, 0, 0, writes, 0, fd, *request, 0, 0, 0))
            for number, request in enumerate(requests)
        ]
        pointers = (ctypes.c_void_p * len(blocks))(*map(ctypes.addressof, blocks))
        return _syscall("io_submit", self._context, len(blocks), pointers)

    def wait(self, count):
        """The results of `count` transfers, in the order of their submission."""
        events = ctypes.create_string_buffer(32 * count)
        _syscall("io_getevents", self._context, count, count, events, 0)
        return [result for _, _, result, _ in sorted(struct.iter_unpack("QQqq", events.raw))]


def set_thread_name(name):
    _invoke("prctl", _PR_SET_NAME, os.fsencode(name), 0, 0, 0)


def die_with_parent():
    _invoke("prctl", _PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)


def enter_private_mount_namespace():
    _invoke("unshare", _CLONE_NEWNS)
    _invoke("mount", b"none", b"/", 0, _MS_REC | _MS_PRIVATE, 0)


def remount(path):
    """Changes no option, but makes the kernel evict the unused names and inodes of this one file system."""
    kept = os.statvfs(path).f_flag & (os.ST_NOSUID | os.ST_NODEV | os.ST_SYNCHRONOUS | os.ST_NOATIME)
    _invoke("mount", b"none", os.fsencode(path), 0, _MS_REMOUNT | kept, 0)


def detach(path, abort=False):
    """Unmounts lazily. `abort` also fails the requests that a FUSE server has not answered."""
    _invoke("umount2", os.fsencode(path), _MNT_DETACH | (_MNT_FORCE if abort else 0))
