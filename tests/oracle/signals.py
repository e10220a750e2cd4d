"""Signals that arrive during a call. Their handler has SA_RESTART, so no call on ext4 fails because of them."""

import contextlib
import errno
import os
import signal
import threading

import linux

_FIRST_NS, _PERIOD_NS = 300_000, 50_000_000
# The file that the present call changes, with the kernel's size of it at the last try.
_sizes = {}


@contextlib.contextmanager
def changing(file):
    """Marks a call that may get EINTR without a signal, because the kernel's size of its file is outdated (H24, H28)."""
    if file is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    _sizes[file] = linux.cached_size(file)
    try:
        yield
    finally:
        linux.errno_of_thread().value = 0
        del _sizes[file]


def _was_size_outdated():
    for file, tried in _sizes.items():
        sizes = linux.cached_size(file), os.fstat(file).st_size
        _sizes[file] = linux.cached_size(file)
        return sizes != (tried, tried)
    return False


@contextlib.contextmanager
def arriving(name):
    """Keeps sending this process the signal, such as "TERM". A system call that gives EINTR meanwhile raises it."""
    # The main thread would get the signals of any other.
    if name is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    number, last_error = signal.Signals["SIG" + name], linux.errno_of_thread()

    def handle(*_):
        # Python repeats a call after EINTR unless the handler raises (PEP 475), which would hide the fault.
        if last_error.value == errno.EINTR:
            last_error.value = 0
            if not _was_size_outdated():
                raise InterruptedError(errno.EINTR, name)

    last_error.value = 0
    previous = signal.signal(number, handle)
    signal.siginterrupt(number, False)
    try:
        with linux.timer(number, _FIRST_NS, _PERIOD_NS):
            yield
    finally:
        signal.signal(number, previous)
