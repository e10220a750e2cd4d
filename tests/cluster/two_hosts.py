"""System-call checks of a volume that a second host joins. Needs root.

Usage: two_hosts.py FIRST [SECOND [CHECK..]]

Each check is a generator that runs up to its `yield` while FIRST is the only mount. The program then prints `alone`
and waits for a line, which signals that SECOND is mounted. Without SECOND the checks end at their `yield`.
"""

import ctypes
import errno
import mmap
import os
import socket
import sqlite3
import struct
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial

libc = ctypes.CDLL(None, use_errno=True)
MS_BIND, MNT_DETACH = 4096, 2
LIMIT = 240


def put(path, content=b""):
    with open(path, "wb") as file:
        file.write(content)


def together(*jobs):
    with ThreadPoolExecutor(len(jobs)) as pool:
        return [running.result() for running in [pool.submit(job) for job in jobs]]


def connect(path):
    return sqlite3.connect(path, timeout=1, isolation_level=None)


def sqlite_in_wal_mode_runs_on_both_hosts(a, b):
    def begin(name):
        db = connect(f"{a}/{name}")
        db.execute("pragma journal_mode=wal")
        db.execute("create table t(k)")
        db.execute("insert into t values(0)")
        return db

    held = {"early": begin("early")}
    yield
    held["late"] = begin("late")
    for name, first in held.items():
        connections = [first, connect(f"{b}/{name}")]
        for count in range(1, 7):
            connections[count % 2].execute("insert into t values(?)", (count,))
            assert connections[1 - count % 2].execute("select count(*) from t").fetchall() == [(count + 1,)], name
        for db in connections:
            db.close()


def appends_through_a_descriptor_from_before_stay_whole(a, b):
    early = [os.open(f"{a}/log", os.O_CREAT | os.O_APPEND | access) for access in (os.O_WRONLY, os.O_RDWR)]
    os.write(early[0], b"first\n")
    yield

    def lines(letter):
        # Most of them cross a page boundary.
        return [b"%c %03d %s\n" % (letter, number, bytes([letter]) * 3000) for number in range(25)]

    def appender(fd, letter):
        return lambda: [os.write(fd, line) for line in lines(letter)]

    writers = dict(zip(b"pqr", [*early, os.open(f"{b}/log", os.O_WRONLY | os.O_APPEND)]))
    together(*(appender(fd, letter) for letter, fd in writers.items()))
    with open(f"{b}/log", "rb") as log:
        torn = set(log) ^ {b"first\n", *(line for letter in writers for line in lines(letter))}
    assert not torn, f"{len(torn)} lines are torn or missing"
    for fd in writers.values():
        os.close(fd)


def send_while_growing(path, flags, senders):
    data, step = os.urandom(60_000).replace(b"\0", b"x"), 1500
    writer = os.open(path, os.O_CREAT | os.O_WRONLY | flags)

    def write():
        for at in range(0, len(data), step):
            os.write(writer, data[at : at + step])
            time.sleep(0.005)

    def send(source):
        fd, (near, far), got = os.open(source, os.O_RDONLY), socket.socketpair(), bytearray()
        output, pipe = os.pipe()
        deadline = time.monotonic() + LIMIT
        while len(got) < len(data) and time.monotonic() < deadline:
            ready = min(os.fstat(fd).st_size - len(got), 32768)
            if ready <= 0:
                time.sleep(0.001)
            elif len(got) > len(data) // 2:
                got += os.read(output, os.splice(fd, pipe, ready, len(got)))
            elif sent := os.sendfile(near.fileno(), fd, len(got), ready):
                got += far.recv(sent, socket.MSG_WAITALL)
        for descriptor in (fd, output, pipe):
            os.close(descriptor)
        return len(data) - sum(x == y for x, y in zip(got, data))

    wrong = together(write, *(partial(send, source) for source in senders))[1:]
    os.close(writer)
    assert not any(wrong), f"wrong bytes sent from {senders}: {wrong}"


def sendfile_and_splice_send_no_zeros_of_a_growing_file(a, b):
    send_while_growing(f"{a}/written", 0, [f"{a}/written"])
    send_while_growing(f"{a}/appended", os.O_APPEND, [f"{a}/appended"])
    yield
    send_while_growing(f"{a}/idle", 0, [f"{a}/idle"])
    send_while_growing(f"{a}/shared", 0, [f"{a}/shared", f"{b}/shared"])


def sendfile_sends_all_of_a_file_that_has_grown_since_it_was_read(a, b):
    yield
    put(f"{a}/reread", b"x" * 100)
    with open(f"{b}/reread", "rb") as file:
        file.read()
    with open(f"{a}/reread", "ab") as file:
        file.write(b"y" * 100)
    source, target = os.open(f"{b}/reread", os.O_RDONLY), os.memfd_create("copy")
    assert os.sendfile(target, source, 0, 1000) == 200
    os.close(source)
    os.close(target)


def files_can_be_mapped_shared(a, b):
    appender = os.open(f"{a}/mapped", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.write(appender, b"one")
    with open(f"{a}/mapped", "rb") as file, mmap.mmap(file.fileno(), 3, prot=mmap.PROT_READ) as pages:
        assert pages[:] == b"one"
        os.write(appender, b"two")
        with mmap.mmap(file.fileno(), 6, prot=mmap.PROT_READ) as longer:
            assert longer[:] == b"onetwo"
    os.close(appender)
    yield
    for writer, reader, text in ((a, b, b"six"), (b, a, b"ten")):
        with open(f"{writer}/mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as pages:
            pages[:3] = text
            pages.flush()
        with open(f"{reader}/mapped", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as pages:
            assert pages[:] == text + b"two"


def a_write_takes_privileges_that_another_host_has_given(a, b):
    early = os.open(f"{a}/program", os.O_CREAT | os.O_WRONLY, 0o777)
    os.write(early, b"old")
    yield
    for fd in (early, os.open(f"{a}/other", os.O_CREAT | os.O_WRONLY, 0o777)):
        there = b + os.readlink(f"/proc/self/fd/{fd}")[len(a) :]
        for _ in range(2):
            os.write(fd, b"old")
            os.setxattr(there, "security.capability", struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0))
            os.write(fd, b"new")
            assert os.listxattr(there) == []
        os.chown(there, 0, 5151)
        for mode, change, argument, result in ((0o6666, os.write, b"new", 3), (0o6777, os.ftruncate, 1, None)):
            os.chmod(there, mode)
            if os.fork() == 0:
                os.setuid(4242)
                os._exit(change(fd, argument) != result)
            assert os.wait()[1] == 0
            assert os.stat(there).st_mode & 0o7777 == mode & 0o777, (change, oct(os.stat(there).st_mode))
        os.close(fd)


def mounts_inside_the_volume_stay(a, b):
    os.makedirs(f"{a}/app/inner")
    put(f"{a}/app/file")
    stop = threading.Event()

    def keep_directory_locked(name):
        while not stop.is_set():
            put(name, b"x")
            os.rename(name, name + ".old")
            os.unlink(name + ".old")

    def secrets():
        return [os.path.exists(f"{a}/app/inner/secret"), os.path.getsize(f"{a}/app/file") > 0]

    try:
        assert libc.mount(b"none", f"{a}/app/inner".encode(), b"tmpfs", 0, None) == 0, errno.errorcode[ctypes.get_errno()]
        put(f"{a}/app/inner/secret", b"secret")
        assert libc.mount(f"{a}/app/inner/secret".encode(), f"{a}/app/file".encode(), None, MS_BIND, None) == 0
        with ThreadPoolExecutor(4) as pool:
            workers = [pool.submit(keep_directory_locked, f"{a}/app/{number}") for number in range(4)]
            try:
                assert secrets() == [True, True]
                yield
            finally:
                stop.set()
        for worker in workers:
            worker.result()
        assert secrets() == [True, True]
    finally:
        for name in ("file", "inner"):
            libc.umount2(f"{a}/app/{name}".encode(), MNT_DETACH)


CHECKS = [
    sqlite_in_wal_mode_runs_on_both_hosts,
    appends_through_a_descriptor_from_before_stay_whole,
    sendfile_and_splice_send_no_zeros_of_a_growing_file,
    sendfile_sends_all_of_a_file_that_has_grown_since_it_was_read,
    files_can_be_mapped_shared,
    a_write_takes_privileges_that_another_host_has_given,
    mounts_inside_the_volume_stay,
]


def check_all(a, b, mount_second, only=()):
    """Returns how many checks fail."""

    def advance(check):
        try:
            next(check, None)
        except (AssertionError, OSError, sqlite3.Error):
            traceback.print_exc()
            return 1
        return 0

    checks = [check(a, b) for check in CHECKS if not only or check.__name__ in only]
    failed = sum(map(advance, checks))
    if b is None:
        for check in checks:
            check.close()
        return failed
    mount_second()
    # The last process keeps the volume busy until it continues.
    return failed + sum(map(advance, reversed(checks)))


if __name__ == "__main__":
    first, second = [*sys.argv, None][1:3]
    print("failed:", check_all(first, second, lambda: input("alone\n"), sys.argv[3:]), flush=True)
