"""Checks of shared mappings and running programs on two hosts. Needs root.

Usage: mappings.py FIRST SECOND

Each check is a generator. For each line of input, all of them run side by side up to their next `yield`, and the
program prints how many have failed. The stages are:

1. FIRST is the only mount.
2. SECOND is mounted too.
3. The worker of FIRST is about to be replaced.
4. It has been replaced.
"""

import errno
import fcntl
import mmap
import os
import shutil
import struct
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

PAGE = 4096
COUNTER = struct.Struct("<Q")


def error_of(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return None


def open_for_writing(path):
    os.close(os.open(path, os.O_RDWR))


class Mapped:
    def __init__(self, path, size):
        self.fd = os.open(path, os.O_CREAT | os.O_RDWR)
        if os.fstat(self.fd).st_size < size:
            os.ftruncate(self.fd, size)
        self.pages = mmap.mmap(self.fd, size)

    def count(self, at=0):
        return COUNTER.unpack_from(self.pages, at)[0]

    def increment(self, at=0):
        COUNTER.pack_into(self.pages, at, self.count(at) + 1)

    def close(self):
        self.pages.close()
        os.close(self.fd)


def start_environment(path):
    """Does what LMDB does with its lock file when it is the first to open it."""
    table = Mapped(path, 2 * PAGE)
    fcntl.lockf(table.fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
    table.increment()
    fcntl.lockf(table.fd, fcntl.LOCK_SH, 1)
    return table


def read_as_writer(path, offset=0):
    """Fails where an access through a mapping would get SIGBUS."""
    fd = os.open(path, os.O_RDWR)
    try:
        os.pread(fd, 1, offset)
    finally:
        os.close(fd)


def a_page_with_unfinished_stores_stays_on_its_host(name, is_early):
    def check(a, b):
        held = start_environment(f"{a}/{name}") if is_early else None
        yield
        held = held or start_environment(f"{a}/{name}")
        assert error_of(read_as_writer, f"{b}/{name}") == "EBUSY"
        read_as_writer(f"{b}/{name}", PAGE)
        with open(f"{b}/{name}", "rb") as backup:
            assert backup.read(COUNTER.size) == COUNTER.pack(1)
        yield
        yield
        held.increment()
        assert error_of(read_as_writer, f"{b}/{name}") == "EBUSY"
        held.close()
        held = start_environment(f"{b}/{name}")
        assert held.count() == 3
        held.close()

    return check


def a_new_worker_guards_the_pages_that_are_still_dirty(a, b):
    yield
    yield
    held = start_environment(f"{a}/leased")
    # Lock calls bring a write lease, under which the pages stay dirty in the kernel.
    for _ in range(10):
        fcntl.lockf(held.fd, fcntl.LOCK_SH, 1)
    yield
    assert error_of(read_as_writer, f"{b}/leased") == "EBUSY"
    held.close()


def a_host_that_had_the_file_open_is_refused_at_the_page(a, b):
    yield
    waiting = os.open(f"{b}/raced", os.O_CREAT | os.O_RDWR)
    held = start_environment(f"{a}/raced")
    fcntl.lockf(waiting, fcntl.LOCK_SH, 1)
    assert error_of(os.pread, waiting, 1, 0) == "EBUSY"
    os.pwrite(waiting, b"x", 100)
    assert held.pages[100:101] == b"x"
    held.close()
    fcntl.lockf(waiting, fcntl.LOCK_EX, 1)
    os.close(waiting)


def the_policy_shared_turns_the_guard_off(a, b):
    os.mkdir(f"{a}/unguarded")
    os.setxattr(f"{a}/unguarded", "holdfast.open", b"shared")
    yield
    first = start_environment(f"{a}/unguarded/table")
    second = Mapped(f"{b}/unguarded/table", 2 * PAGE)
    fcntl.lockf(second.fd, fcntl.LOCK_SH, 1)
    assert second.count() == 1
    first.close()
    second.close()


def locks_order_mapped_io(name, syncs, lock_name):
    def check(a, b):
        def join(host):
            return Mapped(f"{host}/{name}", PAGE), os.open(f"{host}/{lock_name}", os.O_CREAT | os.O_RDWR)

        def increment(counter, lock):
            fcntl.flock(lock, fcntl.LOCK_EX)
            counter.increment()
            if syncs:
                counter.pages.flush()
            fcntl.flock(lock, fcntl.LOCK_UN)

        yield
        first = join(a)
        increment(*first)
        second = join(b)
        for _ in range(5):
            increment(*second)
            increment(*first)
        for counter, lock in (second, first):
            fcntl.flock(lock, fcntl.LOCK_SH)
            assert counter.count() == 11, f"{name}: {counter.count()}"
        for counter, lock in (second, first):
            os.close(lock)
            counter.close()

    return check


def closing_a_lock_file_writes_mapped_pages_back(a, b):
    yield
    counters = [Mapped(f"{host}/beside", 2 * PAGE) for host in (b, a)]
    for _ in range(5):
        counters[1].increment()
        holder, follower = (os.open(f"{a}/beside.lock", os.O_CREAT | os.O_RDONLY) for _ in range(2))
        fcntl.flock(holder, fcntl.LOCK_EX)
        os.close(holder)
        fcntl.flock(follower, fcntl.LOCK_EX)
        os.close(follower)
    other = os.open(f"{b}/beside.lock", os.O_RDONLY)
    fcntl.flock(other, fcntl.LOCK_EX)
    assert counters[0].count() == 5
    os.close(other)
    for counter in counters:
        counter.close()


def hosts_write_separate_pages(a, b):
    first = Mapped(f"{a}/pages", 2 * PAGE)
    first.increment(0)
    yield
    first.increment(0)
    second = Mapped(f"{b}/pages", 2 * PAGE)
    second.increment(PAGE)
    first.close()
    second.close()
    both = Mapped(f"{a}/pages", 2 * PAGE)
    assert (both.count(0), both.count(PAGE)) == (2, 1)
    both.close()


def start_program(path):
    program = subprocess.Popen([path, "-c", "echo; read _; echo alive"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    program.stdout.readline()
    return program


def a_running_program_cannot_be_overwritten(name, is_early):
    def check(a, b):
        if is_early:
            shutil.copy("/bin/sh", f"{a}/{name}")
            program = start_program(f"{a}/{name}")
        yield
        if not is_early:
            shutil.copy("/bin/sh", f"{b}/{name}")
            program = start_program(f"{a}/{name}")
        assert error_of(open_for_writing, f"{b}/{name}") == "ETXTBSY"
        start_program(f"{b}/{name}").communicate(b"\n")
        yield
        yield
        assert error_of(os.truncate, f"{b}/{name}", 0) == "ETXTBSY"
        os.link(f"{b}/{name}", f"{b}/{name}.old")
        os.unlink(f"{b}/{name}")
        reader = os.open(f"{a}/{name}.old", os.O_RDONLY)
        assert program.communicate(b"\n")[0] == b"alive\n"
        open_for_writing(f"{b}/{name}.old")
        os.close(reader)

    return check


def a_file_that_another_host_writes_cannot_be_run(a, b):
    yield
    shutil.copy("/bin/sh", f"{b}/unfinished")
    writer = os.open(f"{b}/unfinished", os.O_WRONLY)
    assert error_of(start_program, f"{a}/unfinished") == "ETXTBSY"
    os.close(writer)
    start_program(f"{a}/unfinished").communicate(b"\n")


def a_running_script_can_be_overwritten(a, b):
    yield
    with open(f"{a}/script", "w") as script:
        script.write("#!/bin/sh\necho; read _; exit\n")
    os.chmod(f"{a}/script", 0o755)
    program = start_program(f"{a}/script")
    open_for_writing(f"{b}/script")
    program.communicate(b"\n")


CHECKS = [
    a_page_with_unfinished_stores_stays_on_its_host("early table", is_early=True),
    a_page_with_unfinished_stores_stays_on_its_host("late table", is_early=False),
    a_new_worker_guards_the_pages_that_are_still_dirty,
    a_host_that_had_the_file_open_is_refused_at_the_page,
    the_policy_shared_turns_the_guard_off,
    locks_order_mapped_io("synced", syncs=True, lock_name="synced"),
    locks_order_mapped_io("unsynced", syncs=False, lock_name="unsynced"),
    locks_order_mapped_io("data", syncs=True, lock_name="data.lock"),
    closing_a_lock_file_writes_mapped_pages_back,
    hosts_write_separate_pages,
    a_running_program_cannot_be_overwritten("early program", is_early=True),
    a_running_program_cannot_be_overwritten("late program", is_early=False),
    a_file_that_another_host_writes_cannot_be_run,
    a_running_script_can_be_overwritten,
]


def run_alone(index, a, b):
    """Runs one check, a stage for each line. Locks and descriptors belong to a process, so each check has its own."""
    check = CHECKS[index](a, b)
    for _ in sys.stdin:
        try:
            next(check, None)
        except (AssertionError, OSError):
            traceback.print_exc()
            print("failed", flush=True)
        else:
            print("passed", flush=True)


def run_all(a, b):
    def start(index):
        command = [sys.executable, "-I", __file__, a, b, str(index)]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def advance(check):
        print(file=check.stdin, flush=True)
        return check.stdout.readline() != "passed\n"

    checks = [start(index) for index in range(len(CHECKS))]
    with ThreadPoolExecutor(len(checks)) as pool:
        for _ in sys.stdin:
            print("failed:", sum(pool.map(advance, checks)), flush=True)


if __name__ == "__main__":
    if len(sys.argv) > 3:
        run_alone(int(sys.argv[3]), *sys.argv[1:3])
    else:
        run_all(*sys.argv[1:3])
