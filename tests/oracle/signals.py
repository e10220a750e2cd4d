"""Signals that arrive during a call. Their handler has SA_RESTART, so no call on ext4 fails because of them."""

import contextlib
import errno
import signal
import threading

import linux

_FIRST_NS, _PERIOD_NS = 300_000, 50_000_000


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
            raise InterruptedError(errno.EINTR, name)

    last_error.value = 0
    previous = signal.signal(number, handle)
    signal.siginterrupt(number, False)
    try:
        with linux.timer(number, _FIRST_NS, _PERIOD_NS):
            yield
    finally:
        signal.signal(number, previous)
