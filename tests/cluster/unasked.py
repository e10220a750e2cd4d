"""Checks of calls for which the kernel asks the mount for no name, size or position: copies, file handles and io_uring.

Usage: unasked.py FIRST SECOND

The program prints `alone` while FIRST is the only mount, and waits for a line, which signals that SECOND is mounted.
"""

import ctypes
import errno
import os
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../oracle"))
import linux
import ring

PUNCH_HOLE, ZERO_RANGE = 3, 16


def splice(source, target, offset):
    reader, writer = os.pipe()
    length = os.splice(source, writer, 1 << 16, offset_src=offset)
    os.close(writer)
    with open(reader, "rb") as pipe:
        os.write(target, pipe.read())
    return length


def fallocate(file, mode, offset, length):
    assert ctypes.CDLL(None).fallocate(file, mode, ctypes.c_long(offset), ctypes.c_long(length)) == 0


COPIES = {
    "copy_file_range": lambda source, target, offset: os.copy_file_range(source, target, 1 << 30, offset),
    "sendfile": lambda source, target, offset: os.sendfile(target, source, offset, 1 << 30),
    "splice": splice,
}
CHANGES = {
    "a cut": lambda file: os.ftruncate(file, 600_001),
    "a cut at a page": lambda file: os.ftruncate(file, 1 << 18),
    "a cut into the first pages": lambda file: os.ftruncate(file, 10_000),
    "an append": lambda file: os.pwrite(file, b"a" * 10_000, 10_000),
    "an overwrite": lambda file: os.pwrite(file, b"b" * 5000, 100),
    "a hole": lambda file: fallocate(file, PUNCH_HOLE, 4096, 8192),
    "a write into the hole": lambda file: os.pwrite(file, b"c" * 100, 5000),
    "zeros": lambda file: fallocate(file, ZERO_RANGE, 10, 100),
    "an allocation": lambda file: fallocate(file, 0, 0, 30_000),
    "an extension": lambda file: os.ftruncate(file, 900_000),
    "a shorter content": lambda file: (os.ftruncate(file, 0), os.pwrite(file, b"d" * 70_000, 0)),
    "a cut to nothing": lambda file: os.ftruncate(file, 0),
    "a new content": lambda file: os.pwrite(file, b"e" * 100, 0),
}


def new_source(path, flags):
    path.write_bytes(b"o" * (2 << 20))
    return os.open(path, flags)


def a_copy_has_the_bytes_of_its_source(source, copy, here, there):
    """Only copies touch the source on this host, so nothing else refreshes its size or its pages."""
    writer = os.open(there, os.O_WRONLY)
    for what, change in CHANGES.items():
        change(writer)
        with open(f"{here}.copy", "w+b", 0) as target:
            offset = 0
            while length := copy(source, target.fileno(), offset):
                offset += length
            if os.pread(target.fileno(), offset, 0) != there.read_bytes():
                yield f"{here.name} after {what}: {offset} bytes"


def an_idle_reader_sees_the_writes_of_a_turn(first: Path, second: Path) -> Iterator[str]:
    """So many writes in a row get a turn beside the reader, which has the file's pages cached."""
    for how in "read", "sendfile", "fsync":
        name = f"idle-{how}"
        (second / name).write_bytes(b"o" * 100)
        with open(first / name, "rb", 0) as reader, open(first / f"{name}.copy", "w+b", 0) as copy:
            reader.read()
            with open(second / name, "r+b", 0) as writer:
                # Without a sync, a copy follows only overwrites at once.
                length = 100 if how == "sendfile" else 200
                writer.writelines(b"n" for _ in range(length))
                if how == "fsync":
                    os.fsync(writer)
                if how != "read":
                    os.sendfile(copy.fileno(), reader.fileno(), 0, 1000)
                found = os.pread((reader if how == "read" else copy).fileno(), 1000, 0)
                if found != b"n" * length:
                    yield f"{name}: {found!r}"


def the_handle_of_a_new_file_opens_on_another_host(first, second):
    def opened(handle):
        try:
            with open(linux.open_by_handle(handle, os.O_RDONLY), "rb") as file:
                return file.read()
        except OSError as error:
            return errno.errorcode[error.errno]

    os.chdir(second)
    for number in range(4):
        path = first / f"top{number}" / "below" / "file"
        path.parent.mkdir(parents=True)
        for earlier in "abc":
            path.with_name(earlier).touch()
        # The mount holds the create back while the file is open.
        with open(path, "wb", 0) as file:
            file.write(b"text")
            handle = linux.name_to_handle(None, path)
            if (found := opened(handle)) != b"text":
                yield f"a new file's handle: {found}"
        path.with_name("gone").touch()
        handle = linux.name_to_handle(None, path.with_name("gone"))
        path.with_name("gone").unlink()
        if (found := opened(handle)) != "ESTALE":
            yield f"a removed file's handle: {found}"


def a_file_that_io_uring_has_created_keeps_its_position(first, second):
    calls = ring.Ring()
    file = calls.open("ring", os.O_WRONLY | os.O_CREAT, dir_fd=os.open(first, os.O_RDONLY))
    for data in b"first", b"2nd":
        calls.pwritev(file, [data], -1)
    if (found := (second / "ring").read_bytes()) != b"first2nd":
        yield f"two writes through io_uring: {found}"


def main(first, second):
    cached = {name: new_source(first / f"cached-{name}", os.O_RDONLY) for name in COPIES}
    input("alone\n")
    direct = {name: new_source(first / f"direct-{name}", os.O_RDWR) for name in COPIES}
    failed = list(the_handle_of_a_new_file_opens_on_another_host(first, second))
    failed += an_idle_reader_sees_the_writes_of_a_turn(first, second)
    if ring.is_available():
        failed += a_file_that_io_uring_has_created_keeps_its_position(first, second)
    for kind, sources in ("cached", cached), ("direct", direct):
        for name, source in sources.items():
            file = f"{kind}-{name}"
            failed += a_copy_has_the_bytes_of_its_source(source, COPIES[name], first / file, second / file)
    print("failed:", failed, flush=True)


main(*map(Path, sys.argv[1:]))
