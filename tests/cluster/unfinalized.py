"""Checks of files that two hosts share at feature level 5. Needs root.

Usage: unfinalized.py FIRST SECOND

The checks have the form of those in `kernel_state.py`.
"""

import contextlib
import os
import sqlite3
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent))
import kernel_state
import mappings


def sqlite_in_wal_mode_runs_on_one_host_at_a_time(a, b):
    def connect(host):
        return contextlib.closing(sqlite3.connect(f"{host}/wal/db", isolation_level=None))

    os.mkdir(f"{a}/wal")
    os.setxattr(f"{a}/wal", "holdfast.open_wait", b"0")
    with connect(a) as first:
        first.executescript("pragma journal_mode=wal; create table t(k); insert into t values(1)")
        yield
        assert mappings.error_of(open, f"{b}/wal/db-shm") == "EBUSY"
    with connect(b) as second:
        assert second.execute("select k from t").fetchall() == [(1,)]


def shared_memory_stays_on_one_host(a, b):
    os.mkdir(f"{a}/lmdb")
    os.setxattr(f"{a}/lmdb", "holdfast.open_wait", b"0")
    yield
    with contextlib.closing(mappings.start_environment(f"{a}/lmdb/lock")):
        assert mappings.error_of(mappings.open_for_writing, f"{b}/lmdb/lock") == "EBUSY"


CHECKS = [
    sqlite_in_wal_mode_runs_on_one_host_at_a_time,
    shared_memory_stays_on_one_host,
    kernel_state.appends_of_several_requests_stay_whole,
    kernel_state.a_recall_does_not_split_an_append,
    kernel_state.the_flags_of_a_call_decide_where_it_writes,
    kernel_state.a_failed_asynchronous_write_removes_no_remote_data,
    kernel_state.a_new_worker_appends_no_piece_twice,
]

if __name__ == "__main__":
    kernel_state.run([check(*sys.argv[1:]) for check in CHECKS])
