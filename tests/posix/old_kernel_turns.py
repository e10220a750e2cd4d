"""The checks of files that two hosts write at once, at sizes that suit emulation. `old_kernel_guest.py` runs them."""

import fcntl
import mmap
import os
import random
import sqlite3
import time
import traceback
from pathlib import Path

from cluster import file_turns
from cluster.file_turns import FORK, PAGE, opened_on_both, side_by_side

# The guest's clock counts instructions, so a busy second takes many real ones.
file_turns.BUSY_SECONDS = 0.1


def a_mapped_counter_loses_no_update(*hosts):
    with opened_on_both(hosts, "counter", bytes(PAGE), os.O_RDWR) as files:

        def count(file):
            with mmap.mmap(file, 0) as page:
                for _ in range(30):
                    fcntl.lockf(file, fcntl.LOCK_EX)
                    page[:8] = (int.from_bytes(page[:8]) + 1).to_bytes(8)
                    fcntl.lockf(file, fcntl.LOCK_UN)

        side_by_side(*(lambda file=file: count(file) for file in files))
        assert [int.from_bytes(os.pread(file, 8, 0)) for file in files] == [60, 60]


def appends_above_the_largest_request_stay_whole(*hosts):
    size = (1 << 20) + 5000
    for flags, call_flags in (os.O_WRONLY | os.O_APPEND, 0), (os.O_RDWR | os.O_APPEND, 0), (os.O_RDWR, os.RWF_APPEND):
        with opened_on_both(hosts, "dump", b"", flags) as files:

            def append(host, files=files, call_flags=call_flags):
                for _ in range(2):
                    assert os.pwritev(files[host], [b"pq"[host : host + 1] * size], -1, call_flags) == size

            side_by_side(lambda: append(0), lambda: append(1))
            dump = Path(hosts[1], "dump").read_bytes()
            records = sorted(dump[start : start + size] for start in range(0, len(dump), size))
            assert records == 2 * [b"p" * size] + 2 * [b"q" * size], f"{len(dump)} bytes with the flags {flags:o}"


def copy_file_range_beside_a_rewrite_yields_no_zeros(first, second):
    Path(first, "original").touch()
    is_done = FORK.Event()

    def rewrite():
        draw = random.Random(1)
        try:
            for _ in range(30):
                Path(first, "original").write_bytes(b"x" * draw.randrange(1000, 300_000))
                time.sleep(draw.uniform(0, 0.005))
        finally:
            is_done.set()

    def copy():
        copied = 0
        while not is_done.is_set():
            with open(f"{second}/original", "rb") as source, open(f"{second}/copy", "w+b") as target:
                while count := os.copy_file_range(source.fileno(), target.fileno(), 1 << 30):
                    copied += count
                assert 0 not in os.pread(target.fileno(), 1 << 21, 0)
        assert copied > 0

    side_by_side(rewrite, copy)


def a_descriptor_that_appends_can_be_mapped(*hosts):
    with opened_on_both(hosts, "records", b"..", os.O_RDWR | os.O_APPEND) as files:
        for host, file in enumerate(files):
            with mmap.mmap(file, 2) as page:
                page[host] = b"pq"[host]
                os.write(file, b"12"[host : host + 1])
                page.flush()
        for file in files:
            with mmap.mmap(file, 4) as page:
                assert page[:] == b"pq12"


CHECKS = [
    a_descriptor_that_appends_can_be_mapped,
    file_turns.a_mapped_page_erases_no_other_hosts_write,
    file_turns.hosts_that_store_into_one_page_lose_nothing,
    a_mapped_counter_loses_no_update,
    file_turns.a_write_from_a_mapping_of_the_same_file_ends,
    file_turns.a_host_that_waits_for_a_page_still_gives_up_its_turn,
    file_turns.hosts_that_wait_for_each_others_pages_go_on,
    file_turns.io_uring_advances_the_position,
    file_turns.sqlite_in_wal_mode_commits_on_both_hosts_at_once,
    file_turns.long_appends_stay_whole,
    appends_above_the_largest_request_stay_whole,
    file_turns.a_copy_of_a_file_that_is_being_rewritten_has_no_zeros,
    copy_file_range_beside_a_rewrite_yields_no_zeros,
]


def check_all(first, second):
    """Returns how many checks fail."""
    assert file_turns.ring.is_available(), "the check of io_uring would do nothing"
    failed = 0
    for check in CHECKS:
        try:
            check(first, second)
            print(f"passed: {check.__name__}")
        except (AssertionError, OSError, sqlite3.Error):
            traceback.print_exc()
            failed += 1
    return failed
