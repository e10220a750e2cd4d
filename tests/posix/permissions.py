"""System-call checks of privileges, attribute namespaces, listings, holes and times. All pass on ext4. Needs root.

Usage: permissions.py DIRECTORY [SKIPPED..]
"""

import ctypes
import errno
import mmap
import os
import struct
import sys
import tempfile
import time
import traceback
from functools import partial

libc = ctypes.CDLL(None, use_errno=True)
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16
CLONE_NEWUSER = 0x10000000
USER, GROUP = 4242, 5151
CAPABILITY = "security.capability"
NET_BIND_SERVICE = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
# Longer than a tick of the clock by which the kernel stamps files.
TICK = 0.02
# What FUSE lacks in older kernels. docs/reference/posix.md lists it.
LINUX = tuple(int(part) for part in os.uname().release.replace("-", ".").split(".")[:2])
HAS_TMPFILE, HAS_ZERO_RANGE = LINUX >= (6, 1), LINUX >= (5, 14)


def fallocate(fd, mode, offset, length):
    if libc.fallocate(fd, mode, ctypes.c_long(offset), ctypes.c_long(length)) != 0:
        raise OSError(ctypes.get_errno(), "fallocate")


def put(name, content=b"old bytes"):
    with open(name, "wb") as file:
        file.write(content)


def as_user(uid, groups, action):
    if os.fork() == 0:
        status = 1
        try:
            os.setgroups(groups)
            os.setgid(uid)
            os.setuid(uid)
            action()
            status = 0
        except (AssertionError, OSError):
            traceback.print_exc()
        finally:
            os._exit(status)
    assert os.wait()[1] == 0


def through(flags, action):
    def change(name):
        fd = os.open(name, flags)
        action(fd)
        os.close(fd)

    return change


def copied(copy):
    def change(fd):
        source = os.open(".", os.O_TMPFILE | os.O_RDWR, 0o600) if HAS_TMPFILE else tempfile.mkstemp(dir=".")[0]
        os.pwrite(source, b"new", 0)
        assert copy(source, fd) == 3
        os.close(source)

    return through(os.O_WRONLY, change)


def store(fd):
    with mmap.mmap(fd, 0) as pages:
        pages[:3] = b"new"
        pages.flush()


CHANGES = {
    "write": through(os.O_WRONLY, lambda fd: os.write(fd, b"new")),
    "append": through(os.O_WRONLY | os.O_APPEND, lambda fd: os.write(fd, b"new")),
    "direct": through(os.O_WRONLY | os.O_DIRECT, lambda fd: os.write(fd, mmap.mmap(-1, 4096))),
    "copy_file_range": copied(lambda source, fd: os.copy_file_range(source, fd, 3)),
    "sendfile": copied(lambda source, fd: os.sendfile(fd, source, 0, 3)),
    "ftruncate": through(os.O_RDWR, lambda fd: os.ftruncate(fd, 1)),
    "truncate": lambda name: os.truncate(name, 1),
    "open-truncated": through(os.O_WRONLY | os.O_TRUNC, lambda fd: None),
    "fallocate": through(os.O_WRONLY, lambda fd: fallocate(fd, 0, 0, 9000)),
    "zero": through(os.O_WRONLY, lambda fd: fallocate(fd, ZERO_RANGE, 0, 2)),
    "punch": through(os.O_WRONLY, lambda fd: fallocate(fd, PUNCH_HOLE | KEEP_SIZE, 0, 2)),
}
if not HAS_ZERO_RANGE:
    del CHANGES["zero"]


def a_change_takes_capabilities():
    for how, change in CHANGES.items():
        for uid in (0, USER):
            name = f"{how}-{uid}"
            put(name)
            os.chmod(name, 0o777)
            os.setxattr(name, "user.kept", b"1")
            os.setxattr(name, CAPABILITY, NET_BIND_SERVICE)
            as_user(uid, [], partial(change, name))
            assert os.listxattr(name) == ["user.kept"], name
    os.setxattr(name, CAPABILITY, NET_BIND_SERVICE)
    os.chown(name, USER, -1)
    assert os.listxattr(name) == ["user.kept"], "chown"
    for flags in (0, os.O_APPEND):
        fd = os.open(f"open-{flags}", os.O_CREAT | os.O_WRONLY | flags)
        for _ in range(2):
            os.write(fd, b"before")
            os.setxattr(fd, CAPABILITY, NET_BIND_SERVICE)
            os.fsync(fd)
            assert os.listxattr(fd) == [CAPABILITY], "set after the write"
            os.write(fd, b"after")
            assert os.listxattr(fd) == [], "set while the file was open"
        os.close(fd)


def a_change_from_outside_the_group_takes_set_group_id():
    changes = CHANGES | {"chown": lambda name: os.chown(name, -1, USER)}
    for how, change in changes.items():
        for who, uid, groups, left in (("outsider", USER, [], 0o666), ("member", USER, [GROUP], 0o2666), ("root", 0, [], 0o2666)):
            name = f"{how}-{who}"
            put(name)
            os.chown(name, USER if how == "chown" else 1, GROUP)
            os.chmod(name, 0o2666)
            as_user(uid, groups, partial(change, name))
            assert os.stat(name).st_mode & 0o7777 == left, name
    as_user(USER, [], lambda: CHANGES["append"]("append-member"))
    assert os.stat("append-member").st_mode & 0o7777 == 0o666, "after a member's write"


def a_store_to_a_mapping_takes_no_privileges():
    put("f")
    os.chown("f", 1, GROUP)
    os.chmod("f", 0o6666)
    os.setxattr("f", CAPABILITY, NET_BIND_SERVICE)
    as_user(USER, [], partial(through(os.O_RDWR, store), "f"))
    assert (os.stat("f").st_mode & 0o7777, os.listxattr("f")) == (0o6666, [CAPABILITY])


def refusal(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno
    return None


def attribute_namespaces_are_those_of_ext4():
    put("f")
    os.chmod("f", 0o666)
    os.setxattr("f", "trusted.note", b"1")
    os.setxattr("f", "user.note", b"1")
    assert sorted(os.listxattr("f")) == ["trusted.note", "user.note"]

    def unprivileged():
        assert os.listxattr("f") == ["user.note"]
        assert libc.listxattr(b"f", None, 0) == len("user.note") + 1
        assert refusal(os.setxattr, "f", "trusted.other", b"1") == errno.EPERM

    def root_of_a_namespace():
        assert libc.unshare(CLONE_NEWUSER) == 0
        assert os.listxattr("f") == ["user.note"]

    as_user(USER, [], unprivileged)
    as_user(0, [], root_of_a_namespace)
    for name, expected in (("plain", errno.EOPNOTSUPP), ("other.note", errno.EOPNOTSUPP), ("user.", errno.EINVAL)):
        found = [refusal(os.setxattr, "f", name, b"1"), refusal(os.getxattr, "f", name), refusal(os.removexattr, "f", name)]
        assert found == [expected] * 3, (name, found)


def a_listing_ends_while_its_files_are_renamed():
    # More than one request's worth.
    names = {f"{number:0100}" for number in range(60)}
    for name in names:
        put(name, b"")
    seen = []
    for entry in os.scandir("."):
        seen.append(entry.name)
        os.rename(entry.name, entry.name + "x")
        assert len(seen) < 10 * len(names), "it does not end"
    assert names <= set(seen)
    fd = os.open(".", os.O_RDONLY)
    assert len(os.listdir(fd)) == len(names)
    put("new")
    assert len(os.listdir(fd)) == len(names) + 1, "after rewinddir"
    os.close(fd)


def zeroing_costs_what_the_range_holds():
    # ZERO_RANGE allocates its range on ext4, so it must stay small.
    for mode, size in ((PUNCH_HOLE | KEEP_SIZE, 1 << 42), (ZERO_RANGE, 1 << 27)):
        if mode == ZERO_RANGE and not HAS_ZERO_RANGE:
            continue
        marks, unsynced = [0, size // 5, size // 2, size - 4], size // 8
        fd = os.open(f"image-{mode}", os.O_CREAT | os.O_RDWR)
        for at in marks:
            os.pwrite(fd, b"data", at)
        os.fsync(fd)
        os.pwrite(fd, b"data", unsynced)
        fallocate(fd, mode, 2, size - 4)
        os.fsync(fd)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        found = [os.pread(fd, 4, at) for at in [*marks, unsynced]]
        assert found == [b"da\0\0", bytes(4), bytes(4), b"\0\0ta", bytes(4)], found
        os.ftruncate(fd, 3)
        os.ftruncate(fd, size)
        assert os.pread(fd, 4, size - 4) == bytes(4)
        os.close(fd)


def is_read(file):
    found = os.stat(file)
    return found.st_atime_ns > found.st_mtime_ns


def the_first_read_after_a_write_sets_the_access_time():
    def mapped(fd):
        with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as pages:
            return pages[0]

    def sent(fd):
        through(os.O_WRONLY, lambda null: os.sendfile(null, fd, 0, 10))(os.devnull)

    def read(fd):
        return os.pread(fd, 10, os.fstat(fd).st_size - 10)

    for size, reader in ((10, read), (8192, read), (8192, mapped), (8192, sent), (1 << 20, read)):
        name = f"{reader.__name__}-{size}"
        with open(name, "wb") as file:
            time.sleep(TICK)
            file.write(b"m" * size)
        time.sleep(TICK)
        through(os.O_RDONLY, os.fstat)(name)
        through(os.O_RDONLY | os.O_NOATIME, read)(name)
        assert not is_read(name), name
        through(os.O_RDONLY, reader)(name)
        assert is_read(name), name
        first = os.stat(name).st_atime_ns
        time.sleep(TICK)
        through(os.O_RDONLY, reader)(name)
        assert os.stat(name).st_atime_ns == first, f"{name}: set again"
    follower = os.open(name, os.O_RDONLY)
    for _ in range(2):
        time.sleep(TICK)
        CHANGES["write"](name)
        assert not is_read(follower) and os.fstat(follower).st_atime_ns >= first
        time.sleep(TICK)
        read(follower)
        assert is_read(follower), "through a descriptor that was open before the write"
    os.close(follower)


def a_read_through_the_writing_descriptor_sets_the_access_time():
    both = os.open("f", os.O_CREAT | os.O_RDWR)
    time.sleep(TICK)
    os.write(both, bytes(4096))
    time.sleep(TICK)
    assert not is_read(both)
    os.pread(both, 10, 0)
    assert is_read(both)
    os.close(both)


def a_later_write_has_no_earlier_time():
    for number in range(10):
        put(f"stamp-{number}", b"")
        put(f"file-{number}")
        assert os.stat(f"file-{number}").st_mtime_ns >= os.stat(f"stamp-{number}").st_mtime_ns


CHECKS = [
    a_change_takes_capabilities,
    a_change_from_outside_the_group_takes_set_group_id,
    a_store_to_a_mapping_takes_no_privileges,
    attribute_namespaces_are_those_of_ext4,
    a_listing_ends_while_its_files_are_renamed,
    the_first_read_after_a_write_sets_the_access_time,
    a_read_through_the_writing_descriptor_sets_the_access_time,
    a_later_write_has_no_earlier_time,
    zeroing_costs_what_the_range_holds,
]


def check_all(top, skipped=()):
    """Returns how many checks fail."""
    failed = 0
    for check in CHECKS:
        if check.__name__ not in skipped:
            os.chdir(tempfile.mkdtemp(dir=top))
            os.chmod(".", 0o777)
            try:
                check()
            except (AssertionError, OSError):
                traceback.print_exc()
                failed += 1
    os.chdir("/")
    return failed


if __name__ == "__main__":
    sys.exit(check_all(os.path.abspath(sys.argv[1]), sys.argv[2:]))
