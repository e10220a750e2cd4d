"""Checks of files that programs on two hosts write at once. Needs root.

Usage: file_turns.py FIRST SECOND

Each line of input names a check. The answer is `passed`, or the reason for a failure.
"""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import multiprocessing
import os
import random
import re
import sqlite3
import sys
import time
import traceback
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "oracle"))
import ring

PAGE = mmap.PAGESIZE
RWF_NOAPPEND = 0x20
FORK = multiprocessing.get_context("fork")
# The unit of time for the checks that keep a processor busy.
BUSY_SECONDS = 1


def side_by_side(*jobs):
    """Runs each job in a process of its own, once all have started. Returns their results."""
    start, results = FORK.Barrier(len(jobs)), FORK.SimpleQueue()

    def run(index):
        start.wait()
        try:
            results.put((index, jobs[index]()))
        except (AssertionError, OSError, sqlite3.Error):
            results.put((index, AssertionError(traceback.format_exc())))

    processes = [FORK.Process(target=run, args=(index,)) for index in range(len(jobs))]
    for process in processes:
        process.start()
    found = [result for _, result in sorted((results.get() for _ in jobs), key=lambda pair: pair[0])]
    for process in processes:
        process.join()
    for result in found:
        if isinstance(result, AssertionError):
            raise result
    return found


@contextlib.contextmanager
def opened_on_both(hosts, name, content, flags):
    Path(hosts[0], name).write_bytes(content)
    files = [os.open(f"{host}/{name}", flags) for host in hosts]
    try:
        yield files
    finally:
        for file in files:
            os.close(file)


def a_mapped_page_erases_no_other_hosts_write(*hosts, flags=0):
    records = [b"%7d\n" % number for number in range(40)]
    is_done = FORK.Event()
    with opened_on_both(hosts, "table", bytes(2 * PAGE), os.O_RDWR) as (mapper, writer):
        fcntl.fcntl(writer, fcntl.F_SETFL, flags)

        def count():
            with mmap.mmap(mapper, 0) as pages:
                stores = 0
                while not is_done.wait(0.001):
                    stores += 1
                    pages[:8] = stores.to_bytes(8)
                pages.flush()
            return stores

        def write():
            try:
                for number, record in enumerate(records):
                    os.pwrite(writer, record, 8 + 8 * number)
                    os.fsync(writer)
            finally:
                is_done.set()

        stores, _ = side_by_side(count, write)
        for file in mapper, writer:
            assert os.pread(file, 8 + 8 * len(records), 0) == stores.to_bytes(8) + b"".join(records)


def a_mapped_page_erases_no_direct_write(*hosts):
    a_mapped_page_erases_no_other_hosts_write(*hosts, flags=os.O_DIRECT)


def direct_overwrites_of_both_hosts_are_read_at_once(*hosts):
    with opened_on_both(hosts, "disk", bytes(2 * PAGE), os.O_RDWR | os.O_DIRECT) as files:

        def overwrite(host):
            for number in range(1, 200):
                block = bytes([number]) * PAGE
                os.pwrite(files[host], block, host * PAGE)
                assert os.pread(files[1 - host], PAGE, host * PAGE) == block

        side_by_side(lambda: overwrite(0), lambda: overwrite(1))


def hosts_that_store_into_one_page_lose_nothing(*hosts):
    with opened_on_both(hosts, "slots", bytes(2 * PAGE), os.O_RDWR) as files:

        def count(host):
            with mmap.mmap(files[host], 0) as pages:
                slot, stores, end = ctypes.c_uint64.from_buffer(pages, 8 * host), 0, time.monotonic() + BUSY_SECONDS
                while time.monotonic() < end:
                    slot.value += 1
                    stores += 1
                del slot
            return stores

        counts = side_by_side(lambda: count(0), lambda: count(1))
        for file in files:
            assert list(memoryview(os.pread(file, 16, 0)).cast("Q")) == counts


def long_appends_stay_whole(*hosts):
    by_descriptor = [(access | os.O_APPEND, 0) for access in (os.O_WRONLY, os.O_RDWR)]
    for flags, call_flags in *by_descriptor, (os.O_RDWR, os.RWF_APPEND), (os.O_RDWR | os.O_DIRECT, os.RWF_APPEND):
        with opened_on_both(hosts, "log", b"", flags & ~os.O_DIRECT) as files:
            # If O_DIRECT comes after the open, the kernel sends all pieces of a call at once.
            for file in files:
                fcntl.fcntl(file, fcntl.F_SETFL, flags)

            def append(host, files=files, call_flags=call_flags):
                for _ in range(60):
                    assert os.pwritev(files[host], [b"pq"[host : host + 1] * 20] * 299 + [b"\n"], -1, call_flags) == 5981

            side_by_side(lambda: append(0), lambda: append(1))
            for host in hosts:
                log = Path(host, "log").read_bytes()
                whole = len(re.findall(rb"(?m)^(?:p{5980}|q{5980})$", log))
                assert (whole, len(log)) == (120, 120 * 5981), f"{whole} whole records with the flags {flags:o}"


def long_overwrites_stay_whole(*hosts):
    """The calls span two chunks, and begin and end within a page."""
    start, size = (3 << 20) + 100, 2 << 20
    with opened_on_both(hosts, "image", bytes(6 << 20), os.O_RDWR) as files:
        for _ in range(8):
            side_by_side(*(lambda host=host: os.pwrite(files[host], b"pq"[host : host + 1] * size, start) for host in (0, 1)))
            assert len({byte for file in files for byte in set(os.pread(file, size, start))}) == 1


def a_flagged_append_follows_another_hosts_truncation(*hosts):
    for flags in os.O_WRONLY, os.O_RDWR:
        with opened_on_both(hosts, "rotated", b"old lines\n", flags) as (writer, rotator):
            for line in b"first\n", b"second\n":
                os.ftruncate(rotator, 0)
                os.pwritev(writer, [line], 0, os.RWF_APPEND)
                assert Path(hosts[1], "rotated").read_bytes() == line
            # This write starts at the kernel's size too, and is no append.
            os.ftruncate(rotator, 0)
            os.pwrite(writer, b"third", 7)
            assert Path(hosts[1], "rotated").read_bytes() == bytes(7) + b"third"


def a_write_can_opt_out_of_its_descriptors_append_flag(*hosts):
    for access in os.O_WRONLY, os.O_RDWR:
        with opened_on_both(hosts, "headed", b"", access | os.O_APPEND) as (ours, theirs):
            os.write(theirs, b"their body")
            try:
                os.pwritev(ours, [b"OUR  "], 0, RWF_NOAPPEND)
            except OSError as error:
                assert error.errno == errno.EOPNOTSUPP, "before Linux 6.9"
                return
            os.write(ours, b", ours")
            os.pwritev(ours, [b"B"], 6, RWF_NOAPPEND)
            os.pwritev(ours, [b"!"], 17, RWF_NOAPPEND)
            assert Path(hosts[1], "headed").read_bytes() == b"OUR   Body, ours\0!"


def a_truncation_after_a_failed_write_takes_effect(*hosts):
    """The kernel sends the same request to undo that write. The mount's `EINTR` is the failure."""
    with opened_on_both(hosts, "undone", b"0123456789", os.O_RDWR) as (ours, theirs):

        def is_refused():
            os.ftruncate(ours, 10)
            os.ftruncate(theirs, 4)
            return ctypes.CDLL(None).pwrite(ours, b"x", ctypes.c_size_t(1), ctypes.c_long(10)) == -1

        # The write succeeds if the echo of the truncation has come first, and has given the kernel the new size.
        assert any(is_refused() for _ in range(100))
        os.ftruncate(theirs, 2)
        os.ftruncate(ours, 4)
        assert os.pread(theirs, 99, 0) == b"01\0\0"


def a_write_from_a_mapping_of_the_same_file_ends(*hosts):
    with opened_on_both(hosts, "mirror", b"p" * (8 * PAGE) + bytes(16 * PAGE), os.O_RDWR) as files:

        def copy(host):
            with mmap.mmap(files[host], 8 * PAGE) as pages:
                for _ in range(20):
                    assert os.pwrite(files[host], pages, (8 + 8 * host) * PAGE) == 8 * PAGE

        side_by_side(lambda: copy(0), lambda: copy(1))
        assert os.pread(files[0], 24 * PAGE, 0) == b"p" * (24 * PAGE)


def each_host_reads_what_the_other_wrote_last(*hosts):
    draw, model = random.Random(1), bytearray(5 * PAGE)
    with opened_on_both(hosts, "model", model, os.O_RDWR) as files:
        # Otherwise a page would stay with the host that has stored into it.
        os.setxattr(files[0], "holdfast.open", b"shared")
        mappings = [mmap.mmap(file, 0) for file in files]
        for step in range(300):
            host, start = draw.randrange(2), draw.randrange(len(model))
            end = draw.randrange(start, len(model)) + 1
            data = bytes([step % 255 + 1]) * (end - start)
            match draw.choice(["write", "store", "read", "load"]):
                case "write":
                    os.pwrite(files[host], data, start)
                    model[start:end] = data
                case "store":
                    mappings[host][start:end] = model[start:end] = data
                case "read":
                    assert os.pread(files[host], end - start, start) == model[start:end], f"step {step}"
                case "load":
                    assert mappings[host][start:end] == model[start:end], f"step {step}"
        for mapping in mappings:
            mapping.close()


def a_copy_of_a_file_that_is_being_rewritten_has_no_zeros(first, second):
    Path(first, "report").touch()
    end = time.monotonic() + 4 * BUSY_SECONDS

    def rewrite():
        draw = random.Random(1)
        while time.monotonic() < end:
            with open(f"{first}/report", "wb", 0) as report:
                report.write(b"x" * draw.randrange(1000, 900_000))

    def copy():
        while time.monotonic() < end:
            source, target = os.open(f"{second}/report", os.O_RDONLY), os.memfd_create("copy")
            while os.sendfile(target, source, None, 1 << 30):
                pass
            assert 0 not in os.pread(target, 1 << 21, 0)
            os.close(source)
            os.close(target)

    side_by_side(rewrite, copy)


def sqlite_in_wal_mode_commits_on_both_hosts_at_once(*hosts):
    """Each host has two connections, so one can wait for a page while the other unlocks."""
    with contextlib.closing(sqlite3.connect(f"{hosts[0]}/db")) as db:
        db.executescript("pragma journal_mode=wal; create table t(k integer primary key, v)")

    def commit(host):
        with contextlib.closing(sqlite3.connect(f"{host}/db", timeout=120, isolation_level=None)) as db:
            db.execute("pragma wal_autocheckpoint=10")
            for _ in range(4):
                db.execute("insert into t select count(*), randomblob(3000) from t")

    side_by_side(*(lambda host=host: commit(host) for host in 2 * hosts))
    with contextlib.closing(sqlite3.connect(f"{hosts[1]}/db")) as db:
        assert db.execute("select count(*), max(k) from t").fetchall() == [(16, 15)]
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]


def hosts_that_wait_for_each_others_pages_go_on(*hosts):
    """A writer and a checkpoint of SQLite do that once the index has a second page."""
    have_stored = FORK.Barrier(2)
    with opened_on_both(hosts, "index", bytes(2 * PAGE), os.O_RDWR) as files:

        def store_and_read(host):
            with mmap.mmap(files[host], 0) as pages:
                pages[host * PAGE] = 1
                have_stored.wait()
                return os.pread(files[host], 1, (1 - host) * PAGE)

        assert side_by_side(lambda: store_and_read(0), lambda: store_and_read(1)) == [b"\1", b"\1"]


def a_host_that_waits_for_a_page_still_gives_up_its_turn(*hosts):
    """The write holds the inode's lock, and waits for the same page as the read."""
    is_stored, is_reading = FORK.Event(), FORK.Event()
    with opened_on_both(hosts, "mutex", b"00", os.O_RDWR) as (holder, waiter):

        def hold():
            with mmap.mmap(holder, 0) as pages:
                pages[0:1] = b"1"
                is_stored.set()
                is_reading.wait()
                time.sleep(0.5)
                pages[0:1] = b"2"

        def read():
            is_stored.wait()
            is_reading.set()
            return os.pread(waiter, 1, 0)

        def write():
            is_reading.wait()
            time.sleep(0.2)
            os.pwrite(waiter, b"x", 1)

        assert side_by_side(hold, read, write)[1] == b"2"
        assert os.pread(holder, 2, 0) == b"2x"


def io_uring_advances_the_position(first, second):
    if not ring.is_available():
        return
    queue, blocks = ring.Ring(), [bytes([letter]) * 1000 for letter in b"abcd"]
    for flags in os.O_WRONLY, os.O_RDWR:
        Path(first, "blocks").write_bytes(bytes(4000))
        file = os.open(f"{first}/blocks", flags)
        for block in blocks:
            queue.pwritev(file, [block], -1, 0)
        os.close(file)
        assert Path(first, "blocks").read_bytes() == b"".join(blocks)
    with open(f"{first}/blocks", "r+b"), open(f"{second}/blocks", "rb", 0) as reader:
        for block in blocks:
            buffer = bytearray(1000)
            queue.preadv(reader.fileno(), [buffer], -1)
            assert buffer == block


if __name__ == "__main__":
    for line in sys.stdin:
        try:
            globals()[line.strip()](*sys.argv[1:])
        except (AssertionError, OSError, sqlite3.Error):
            print(repr(traceback.format_exc()), flush=True)
        else:
            print("passed", flush=True)
