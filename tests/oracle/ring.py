"""An io_uring that runs one request at a time. A kernel thread makes the call."""

import contextlib
import ctypes
import fcntl
import mmap
import os
import struct

import linux

_READV, _WRITEV, _FSYNC, _OPENAT = 1, 2, 3, 18
_ENTER_GETEVENTS = 1
_ENTRIES_OFFSET = 0x10000000
# `struct io_uring_sqe` and `struct io_uring_cqe`.
_REQUEST, _COMPLETION = struct.Struct("B3xiqQII32x"), struct.Struct("8xi4x")
# Of `struct io_uring_params`: the number of completions, and the offsets of the fields in use.
_PARAMETERS = struct.Struct("4xI32x 4xI32x II12xI16x")


def is_available():
    try:
        os.close(linux.syscall("io_uring_setup", 1, ctypes.create_string_buffer(_PARAMETERS.size)))
    except OSError:
        return False
    return True


class Ring:
    """Its methods take the arguments of their namesakes in `os`."""

    def __init__(self):
        parameters = ctypes.create_string_buffer(_PARAMETERS.size)
        self._fd = linux.syscall("io_uring_setup", 1, parameters)
        self._capacity, *counters, self._completions = _PARAMETERS.unpack(parameters.raw)
        self._queues = mmap.mmap(self._fd, linux.PAGE)
        self._entry = mmap.mmap(self._fd, _REQUEST.size, offset=_ENTRIES_OFFSET)
        self._submitted, self._reaped, self._completed = (ctypes.c_uint.from_buffer(self._queues, at) for at in counters)

    def open(self, path, flags, *, dir_fd):
        name = bytearray(os.fsencode(path) + b"\0")
        return self._run(_OPENAT, dir_fd, 0, linux.address_of(name), 0o666, flags)

    def preadv(self, fd, buffers, offset):
        return self._transfer(_READV, fd, buffers, offset, 0)

    def pwritev(self, fd, buffers, offset, flags=0):
        copies = list(map(bytearray, buffers))
        # Python repeats its own calls too. The mount gives EINTR at a former end of the file (H24).
        while True:
            with contextlib.suppress(InterruptedError):
                return self._transfer(_WRITEV, fd, copies, offset, flags)

    def fsync(self, fd):
        self._run(_FSYNC, fd, 0, 0, 0, 0)

    def _transfer(self, operation, fd, buffers, offset, flags):
        vector = bytearray().join(struct.pack("PN", linux.address_of(buffer), len(buffer)) for buffer in buffers)
        return self._run(operation, fd, offset, linux.address_of(vector), len(buffers), flags)

    def _run(self, operation, fd, *arguments):
        # Programs open with O_NONBLOCK because of named pipes. Only io_uring applies it to regular files.
        fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_NONBLOCK)
        _REQUEST.pack_into(self._entry, 0, operation, fd, *arguments)
        self._submitted.value += 1
        linux.syscall("io_uring_enter", self._fd, 1, 0, 0, 0, 0)
        while self._completed.value == self._reaped.value:
            # A signal ends the wait on every file system, but not the request.
            with contextlib.suppress(InterruptedError):
                linux.syscall("io_uring_enter", self._fd, 0, 1, _ENTER_GETEVENTS, 0, 0)
        at = self._completions + self._reaped.value % self._capacity * _COMPLETION.size
        [result] = _COMPLETION.unpack_from(self._queues, at)
        self._reaped.value += 1
        if result < 0:
            raise OSError(-result, "io_uring")
        return result
