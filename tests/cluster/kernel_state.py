"""Checks of what the kernel keeps or splits, while a second host acts. Needs root.

Usage: kernel_state.py FIRST SECOND [CHECK..]

Each check is a generator that runs up to its `yield` while FIRST is the only mount. The program then prints `alone`
and waits for a line, which signals that SECOND is mounted. It asks for other acts in the same way.
"""

import collections
import contextlib
import ctypes
import errno
import mmap
import os
import platform
import random
import re
import struct
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

libc = ctypes.CDLL(None, use_errno=True)
libc.syscall.restype = ctypes.c_long
RWF_NOAPPEND = 0x20
LIMIT = 60
SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
# Longer than the kernel caches attributes under a read lease.
ATTRIBUTES_LAPSE = 5
MIB = 1 << 20


def put(path, content=b""):
    with open(path, "wb") as file:
        file.write(content)


def get(path):
    with open(path, "rb") as file:
        return file.read()


def together(*jobs):
    with ThreadPoolExecutor(len(jobs)) as pool:
        return [running.result() for running in [pool.submit(job) for job in jobs]]


def eventually(condition):
    deadline = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < deadline, "it never happens"
        time.sleep(0.02)


def record(letter, size):
    return b"<" + letter * (size - 2) + b">"


def records_of(path):
    data = get(path)
    found = re.findall(rb"<p+>|<q+>", data)
    assert sum(map(len, found)) == len(data), "a record is torn"
    return collections.Counter((found[1:2], len(found)) for found in found)


class Aio:
    """Linux's asynchronous I/O."""

    SETUP, DESTROY, SUBMIT, EVENTS = {"x86_64": (206, 207, 209, 208), "aarch64": (0, 1, 2, 4)}[platform.machine()]
    READ, WRITE = 0, 1

    def __init__(self):
        self.context = ctypes.c_ulong()
        assert libc.syscall(self.SETUP, 64, ctypes.byref(self.context)) == 0

    def close(self):
        libc.syscall(self.DESTROY, self.context)

    def submit(self, operation, fd, address, length, offset):
        block = struct.pack("QIIHhIQQqQII", 0, 0, 0, operation, 0, fd, address, length, offset, 0, 0, 0)
        block = ctypes.create_string_buffer(block)
        blocks = (ctypes.c_void_p * 1)(ctypes.addressof(block))
        assert libc.syscall(self.SUBMIT, self.context, ctypes.c_long(1), blocks) == 1

    def result(self):
        event = ctypes.create_string_buffer(32)
        assert libc.syscall(self.EVENTS, self.context, ctypes.c_long(1), ctypes.c_long(1), event, None) == 1
        return struct.unpack("QQqq", event)[2]


def address_of(memory):
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def set_acl(path, reader, others=0):
    entries = (1, 7, -1), (2, 5, reader), (4, 0, -1), (16, 5, -1), (32, others, -1)
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(path, "system.posix_acl_access", value)


def a_revoked_acl_grants_nothing_under_a_new_name(a, b):
    def may_open(name):
        # A descriptor of the mount, because the user may not search the directories above it.
        program = "import os, sys; os.setgroups([]); os.setgid(1234); os.setuid(1234); os.open(sys.argv[1], 0)"
        ended = subprocess.run([sys.executable, "-c", program, name], cwd=f"{b}/acl", capture_output=True, check=False)
        assert ended.returncode == 0 or b"PermissionError" in ended.stderr, ended.stderr
        return ended.returncode == 0

    os.mkdir(f"{a}/acl")
    put(f"{a}/acl/file")
    os.mkdir(f"{a}/acl/directory")
    names = "file", "directory"
    for name in names:
        set_acl(f"{a}/acl/{name}", 1234)
    yield
    assert all(map(may_open, names))
    time.sleep(ATTRIBUTES_LAPSE)
    for name in names:
        set_acl(f"{a}/acl/{name}", 4321)
        os.rename(f"{a}/acl/{name}", f"{a}/acl/{name}2")
    # The leader grants no lease in the second after a change, and without one the kernel asks again in any case.
    time.sleep(1.5)
    assert [may_open(f"{name}2") for name in names] == [False, False]


def getxattr_returns_the_newest_acl(a, b):
    def change_and_read(reader):
        set_acl(f"{b}/newest", reader)
        assert struct.pack("<HHi", 2, 5, reader) in os.getxattr(fd, "system.posix_acl_access"), reader

    put(f"{a}/newest")
    set_acl(f"{a}/newest", 1000)
    fd = os.open(f"{a}/newest", os.O_RDONLY)
    os.getxattr(fd, "system.posix_acl_access")
    yield
    # The leader may grant no lease in the second after a change.
    for reader in 1001, 1002, 1003:
        change_and_read(reader)
    time.sleep(1.2)
    os.fstat(fd)
    os.getxattr(fd, "system.posix_acl_access")
    time.sleep(ATTRIBUTES_LAPSE)
    change_and_read(1004)
    os.close(fd)


@contextlib.contextmanager
def racing_stats(*paths):
    """Yields a context manager. Other processes call `stat` on these paths during its block, and have returned after it."""
    program = """
import os, select, sys
while os.read(0, 1):
    os.write(1, b".")
    while not select.select([0], [], [], 0)[0]:
        for path in sys.argv[1:]:
            os.stat(path)
    os.write(1, os.read(0, 1))
"""
    command = [sys.executable, "-c", program, *paths]
    readers = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) for _ in range(2)]

    def start_or_stop():
        for reader in readers:
            reader.stdin.write(b".")
        assert all(reader.stdout.read(1) for reader in readers), "a reader has ended"

    @contextlib.contextmanager
    def race():
        start_or_stop()
        yield
        start_or_stop()

    try:
        yield race
    finally:
        for reader in readers:
            reader.kill()
            reader.communicate()


def a_racing_stat_does_not_hide_a_local_change(a, b):
    """A reply from before a change must not stay in the kernel's cache.

    The readers race with each change, but not with its check. While the kernel stores even a current reply, a `stat` on
    another processor can read the previous values (docs/reference/posix.md).
    """

    def changes(top):
        os.mkdir(top)
        put(f"{top}/file")
        fd = os.open(f"{top}/file", os.O_RDONLY)
        with racing_stats(top, f"{top}/file") as race:
            for number in range(100):
                with race():
                    os.setxattr(top, "user.a", b"a")
                    os.mkdir(f"{top}/child")
                assert os.stat(top).st_nlink == 3, number
                with race():
                    os.rmdir(f"{top}/child")
                assert os.stat(top).st_nlink == 2, number
                for others in 0, 4:
                    with race():
                        os.setxattr(fd, "user.a", b"a")
                        set_acl(fd, 1234, others)
                    assert os.fstat(fd).st_mode & 0o7 == others, number
        os.close(fd)

    changes(f"{a}/alone")
    yield
    changes(f"{a}/beside")


def a_working_directory_keeps_its_path_beside_lookups_of_the_old_one(a, b):
    def start_looking(path, test):
        loop = f'echo; while [ {test} "$0" ]; do :; done'
        looker = subprocess.Popen(["sh", "-c", loop, path], stdout=subprocess.PIPE)
        looker.stdout.readline()
        os.sched_setaffinity(looker.pid, {min(os.sched_getaffinity(0))})
        return looker

    def move(old, new):
        late = [start_looking(f"{a}/{old}", "-e") for _ in range(4)]
        early = start_looking(f"{a}/{new}", "! -e")
        try:
            # The kernel then applies a failed lookup of the old name after the lookup of the new one.
            for looker in late:
                os.sched_setscheduler(looker.pid, os.SCHED_IDLE, os.sched_param(0))
            os.rename(f"{b}/{old}", f"{b}/{new}")
            early.wait(LIMIT)
        finally:
            for looker in late:
                os.sched_setscheduler(looker.pid, os.SCHED_OTHER, os.sched_param(0))
            for looker in *late, early:
                looker.kill()
                looker.communicate()

    os.makedirs(f"{a}/lookups/one/job")
    os.mkdir(f"{a}/lookups/two")
    yield
    one, two = "lookups/one/job", "lookups/two/job"
    with subprocess.Popen(["cat"], cwd=f"{a}/{one}", stdin=subprocess.PIPE) as worker:
        for old, new in [(one, two), (two, one)] * 3:
            # The leader may grant no lease in the second after a change.
            time.sleep(1.2)
            move(old, new)
            eventually(lambda new=new: os.readlink(f"/proc/{worker.pid}/cwd") == f"{a}/{new}")


def a_former_owner_cannot_take_a_file_back(a, b):
    calls = {
        "chmod": "os.chmod('chmod', 0o777)",
        "fchmod": "os.fchmod(fd, 0o777)",
        "utime": "os.utime('utime', (1, 1))",
        "chown": "os.chown('chown', -1, 1234)",
        "unlink": "os.unlink('unlink')",
        "rename": "os.rename('rename', 'mine')",
    }
    os.mkdir(f"{a}/sticky")
    os.chmod(f"{a}/sticky", 0o1777)
    for name in calls:
        put(f"{a}/sticky/{name}")
        os.chown(f"{a}/sticky/{name}", 1234, 1234)
    yield
    for name, call in calls.items():
        program = (
            "import os; os.setgroups([]); os.setgid(1234); os.setuid(1234); "
            f"fd = os.open('{name}', 0); input('ready\\n'); {call}"
        )
        pipes = {stream: subprocess.PIPE for stream in ("stdin", "stdout", "stderr")}
        with subprocess.Popen([sys.executable, "-c", program], cwd=f"{b}/sticky", **pipes) as owner:
            assert owner.stdout.readline() == b"ready\n"
            os.chown(f"{a}/sticky/{name}", 4321, 4321)
            assert b"PermissionError" in owner.communicate(b"\n")[1], name


def a_directory_in_use_follows_a_remote_rename(a, b):
    for directory in "queue/job/step", "queue/open", "done":
        os.makedirs(f"{a}/moves/{directory}")
    worker = subprocess.Popen(["cat"], cwd=f"{a}/moves/queue/job/step", stdin=subprocess.PIPE)
    opened = os.open(f"{a}/moves/queue/open", os.O_RDONLY)
    yield
    with worker:
        os.rename(f"{b}/moves/queue/open", f"{b}/moves/done/open")
        os.close(os.open("../result", os.O_CREAT | os.O_WRONLY, dir_fd=opened))
        os.close(opened)
        assert sorted(os.listdir(f"{b}/moves/done")) == ["open", "result"]

        for old, new in ("queue/job", "done/job"), ("done/job", "done/renamed"):
            os.rename(f"{b}/moves/{old}", f"{b}/moves/{new}")
            assert not os.path.exists(f"{a}/moves/{old}")
            wanted = f"{a}/moves/{new}/step"
            eventually(lambda wanted=wanted: os.readlink(f"/proc/{worker.pid}/cwd") == wanted)


def a_working_directory_that_another_host_removes_loses_its_path(a, b):
    places = ["gone/alone", "gone/with/parent", "gone/replaced", "gone/from/renamed"]
    for directory in [*places, "gone/first", "gone/second"]:
        os.makedirs(f"{a}/{directory}")
    yield
    workers = [subprocess.Popen(["cat"], cwd=f"{a}/{place}", stdin=subprocess.PIPE) for place in places]
    try:
        os.rmdir(f"{b}/gone/alone")
        os.removedirs(f"{b}/gone/with/parent")
        os.rename(f"{b}/gone/first", f"{b}/gone/replaced")
        os.rename(f"{a}/gone/from/renamed", f"{a}/gone/renamed")
        os.rename(f"{b}/gone/second", f"{b}/gone/renamed")
        for worker in workers:
            eventually(lambda worker=worker: os.readlink(f"/proc/{worker.pid}/cwd").endswith(" (deleted)"))
    finally:
        for worker in workers:
            worker.communicate()


def a_directory_that_another_host_has_moved_can_be_renamed(a, b):
    for directory in "from/one/child", "from/two", "to":
        os.makedirs(f"{a}/twice/{directory}")
    yield
    to, top = (os.open(f"{a}/twice/{name}", os.O_RDONLY) for name in ("to", "."))
    for name in "one", "two":
        os.rename(f"{b}/twice/from/{name}", f"{b}/twice/to/{name}")
    os.rename(f"{a}/twice/to/one", f"{a}/twice/from/one")
    os.rename("two", "two", src_dir_fd=to, dst_dir_fd=top)
    assert os.path.isdir(f"{b}/twice/from/one/child") and os.path.isdir(f"{b}/twice/two")
    os.close(to)
    os.close(top)


def what_another_host_has_removed_stays_usable(a, b):
    os.mkdir(f"{a}/removed")
    os.mkfifo(f"{a}/pipe")
    directory, pipe = os.open(f"{a}/removed", os.O_RDONLY), os.open(f"{a}/pipe", os.O_RDWR)
    yield
    os.rmdir(f"{b}/removed")
    os.unlink(f"{b}/pipe")
    assert [os.fstat(fd).st_nlink for fd in (directory, pipe)] == [0, 0]
    for call in os.stat, os.mkdir, os.unlink, lambda name, dir_fd: os.open(name, os.O_CREAT, dir_fd=dir_fd):
        with contextlib.suppress(FileNotFoundError):
            call("name", dir_fd=directory)
            raise AssertionError("a removed directory has no names")
    os.close(directory)
    os.close(pipe)


def a_removed_directory_never_seems_to_have_lost_its_attributes(a, b):
    for name in "plain", "labelled":
        os.mkdir(f"{a}/{name}")
    os.setxattr(f"{a}/labelled", "user.owner", b"ops")
    plain, labelled = (os.open(f"{a}/{name}", os.O_RDONLY) for name in ("plain", "labelled"))
    yield
    for name in "plain", "labelled":
        os.rmdir(f"{b}/{name}")
    assert os.listxattr(plain) == []
    for read in os.listxattr, lambda fd: os.getxattr(fd, "user.owner"):
        try:
            raise AssertionError(read(labelled))
        except OSError as error:
            assert error.errno == errno.ESTALE, error
    os.close(plain)
    os.close(labelled)


def one_of_two_equal_renames_succeeds(a, b):
    def claim(at, seed):
        def claims():
            pauses = random.Random(seed)
            for number in range(rounds):
                if number % 2:
                    os.path.exists(f"{at}/claims/job-{number}")
                both.wait(60)
                time.sleep(pauses.random() * 0.002)
                with contextlib.suppress(FileNotFoundError):
                    os.rename(f"{at}/claims/job-{number}", f"{at}/claims/taken-{number}")
                    claimed.append(number)

        return claims

    rounds, claimed, both = 320, [], threading.Barrier(2)
    os.mkdir(f"{a}/claims")
    for number in range(rounds):
        for name in ["job", "taken"][: 1 + number // 2 % 2]:
            path = f"{a}/claims/{name}-{number}"
            if number // 4 % 2:
                os.mkdir(path)
            else:
                put(path, b"")
                if number // 8 % 2:
                    os.link(path, f"{path}.link")
    yield
    together(claim(a, SEED), claim(b, SEED + 1))
    assert sorted(claimed) == list(range(rounds))


def a_renamed_inode_is_usable_under_its_new_name(a, b):
    os.mkdir(f"{a}/renamed")
    yield
    uses = (os.stat, get, os.unlink, lambda path: os.rename(path, f"{path}.again"), lambda path: put(path, b"new"))
    for number, use in enumerate(uses * 2):
        old, new = f"renamed/old-{number}", f"renamed/new-{number}"
        for name in [old, new][: 1 + number % 2]:
            put(f"{a}/{name}", b"old")
            os.stat(f"{b}/{name}")
        os.rename(f"{a}/{old}", f"{a}/{new}")
        use(f"{b}/{new}")
    # Two names of one file are no race.
    put(f"{a}/renamed/one")
    os.link(f"{a}/renamed/one", f"{a}/renamed/two")
    os.rename(f"{b}/renamed/one", f"{b}/renamed/two")
    assert os.stat(f"{b}/renamed/one").st_nlink == 2


def a_name_that_is_replaced_or_removed_never_gives_estale(a, b):
    def publish():
        put(f"{a}/names/next", b"content")
        os.rename(f"{a}/names/next", f"{a}/names/file")
        os.symlink("target", f"{a}/names/next")
        os.rename(f"{a}/names/next", f"{a}/names/link")

    def read():
        assert get(f"{b}/names/file") == get(f"{b}/names/link") == b"content"
        assert os.readlink(f"{b}/names/link") == "target" and os.stat(f"{b}/names/file").st_size == 7
        os.chmod(f"{b}/names/file", 0o644)
        assert os.listxattr(f"{b}/names/file") == os.listxattr(f"{b}/names/link", follow_symlinks=False) == []

    def lock(at):
        os.close(os.open(f"{at}/names/lock", os.O_CREAT | os.O_WRONLY))
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{at}/names/lock")

    def repeat(job, *arguments):
        def repeated():
            while time.monotonic() < end:
                job(*arguments)

        return repeated

    os.mkdir(f"{a}/names")
    put(f"{a}/names/target", b"content")
    publish()
    yield
    end = time.monotonic() + 4
    together(repeat(publish), repeat(read), repeat(read), repeat(lock, a), repeat(lock, b))


def a_link_to_a_file_that_is_being_removed_gives_no_eperm(a, b):
    # Only a user who does not own the file needs the permission check of `fs.protected_hardlinks`.
    program = """if True:
        import contextlib, os, time
        os.setgroups([]); os.setgid(1234); os.setuid(1234)
        end = time.monotonic() + 4
        while time.monotonic() < end:
            with contextlib.suppress(FileNotFoundError):
                os.link("file", "mine")
                os.unlink("mine")
    """
    os.mkdir(f"{a}/links")
    os.chmod(f"{a}/links", 0o777)
    yield
    with subprocess.Popen([sys.executable, "-c", program], cwd=f"{b}/links") as linking:
        while linking.poll() is None:
            put(f"{a}/links/next")
            os.chmod(f"{a}/links/next", 0o666)
            os.rename(f"{a}/links/next", f"{a}/links/file")
            os.unlink(f"{a}/links/file")
    assert linking.returncode == 0


def an_open_file_outlives_a_removal_on_its_own_host(a, b):
    def write():
        while time.monotonic() < end:
            with open(f"{a}/brief", "wb", buffering=0) as file:
                file.write(b"content")
                os.fsync(file.fileno())
            os.unlink(f"{a}/brief")

    def read(at):
        while time.monotonic() < end:
            with contextlib.suppress(FileNotFoundError):
                assert get(f"{at}/brief") in (b"", b"content")

    yield
    end = time.monotonic() + 4
    together(write, lambda: read(a), lambda: read(a), lambda: read(b))


def append_in_one_call(fd, how, data):
    if how == "write":
        return os.write(fd, data)
    step = len(data) // 300 + 1
    segments = [data[at : at + step] for at in range(0, len(data), step)]
    return os.writev(fd, segments) if how == "writev" else os.pwritev(fd, segments, 0, os.RWF_APPEND)


def appends_of_several_requests_stay_whole(a, b):
    kinds = [("write", 3 * MIB // 2, os.O_APPEND), ("writev", 30_000, os.O_APPEND), ("flag", 30_000, 0)]
    early = {how: os.open(f"{a}/log-{how}", os.O_CREAT | os.O_WRONLY | flags) for how, _, flags in kinds}
    yield
    for how, size, flags in kinds:
        start = threading.Barrier(2)

        def append(fd, letter, how=how, size=size, start=start):
            for _ in range(8):
                start.wait(LIMIT)
                assert append_in_one_call(fd, how, record(letter, size)) == size
            os.close(fd)

        late = os.open(f"{b}/log-{how}", os.O_WRONLY | flags)
        together(lambda how=how: append(early[how], b"p"), lambda late=late: append(late, b"q"))
        assert records_of(f"{b}/log-{how}") == {(b"p", size): 8, (b"q", size): 8}, how


def a_recall_does_not_split_an_append(a, b):
    yield
    for number in range(8):
        fd = os.open(f"{a}/recalled-{number}", os.O_CREAT | os.O_WRONLY | os.O_APPEND)
        # Each call is four requests, so a recall arrives within one more often than between two.
        segments, begun, other_is_done = [b"<", *[b"p"] * 1000, b">"], threading.Event(), threading.Event()

        def append(fd=fd, segments=segments, begun=begun, other_is_done=other_is_done):
            count = 0
            while not other_is_done.is_set():
                os.writev(fd, segments)
                count += 1
                begun.set()
            return count

        def interfere(number=number, begun=begun, other_is_done=other_is_done):
            try:
                begun.wait(LIMIT)
                with open(f"{b}/recalled-{number}", "ab") as file:
                    file.write(b"<q>")
            finally:
                other_is_done.set()

        count, _ = together(append, interfere)
        os.close(fd)
        assert records_of(f"{b}/recalled-{number}") == {(b"p", 1002): count, (b"q", 3): 1}


def the_flags_of_a_call_decide_where_it_writes(a, b):
    early = os.open(f"{a}/flags", os.O_CREAT | os.O_RDWR)
    yield
    files = [early, os.open(f"{b}/flags", os.O_WRONLY), os.open(f"{a}/flags", os.O_WRONLY)]
    lines = [b"line %03d\n" % number for number in range(12)]
    for number, line in enumerate(lines):
        os.pwritev(files[number % 2 if number < 6 else 1 + number % 2], [line], 0, os.RWF_APPEND)
    assert get(f"{b}/flags") == os.pread(early, 999, 0) == b"".join(lines)

    # This write starts at the size that the kernel had before the other host's append, and is no append.
    size = os.fstat(files[2]).st_size
    os.pwritev(files[1], [b"theirs"], 0, os.RWF_APPEND)
    os.pwrite(files[2], b"our", size)
    assert get(f"{b}/flags")[size:] == b"ourirs"

    files.append(os.open(f"{a}/flags", os.O_WRONLY | os.O_APPEND))
    try:
        os.pwritev(files[3], [b"LINE"], 0, RWF_NOAPPEND)
        assert get(f"{b}/flags").startswith(b"LINE 000")
        files.append(os.open(f"{a}/header", os.O_CREAT | os.O_WRONLY | os.O_APPEND))
        put(f"{b}/header", b"their body")
        os.fstat(files[4])
        os.pwritev(files[4], [b"OUR  "], 0, RWF_NOAPPEND)
        assert get(f"{b}/header") == b"OUR   body"
    except OSError as error:
        assert error.errno == errno.EOPNOTSUPP, "before Linux 6.9"
    for fd in files:
        os.close(fd)


def the_pieces_of_an_asynchronous_append_keep_their_order(a, b):
    yield
    data = b"".join(bytes([number]) * MIB for number in range(6))
    memory = mmap.mmap(-1, len(data))
    memory.write(data)
    fd = os.open(f"{a}/queued", os.O_CREAT | os.O_WRONLY | os.O_APPEND | os.O_DIRECT)
    with contextlib.closing(Aio()) as aio:
        for _ in range(4):
            aio.submit(Aio.WRITE, fd, address_of(memory), len(data), 0)
            assert aio.result() == len(data)
    os.close(fd)
    assert get(f"{b}/queued") == data * 4


def a_failed_asynchronous_write_removes_no_remote_data(a, b):
    put(f"{a}/failed")
    yield
    fd = os.open(f"{a}/failed", os.O_RDONLY)
    ours = os.open(f"{a}/failed", os.O_WRONLY | os.O_DIRECT)
    with open(f"{b}/failed", "ab") as theirs:
        theirs.write(b"theirs")
    with contextlib.closing(Aio()) as aio:
        aio.submit(Aio.WRITE, ours, 4096, 4096, 0)
        assert aio.result() == -errno.EFAULT
    assert os.pread(fd, 99, 0) == b"theirs"
    os.ftruncate(ours, 0)
    assert get(f"{b}/failed") == b""
    os.close(ours)
    os.close(fd)


def asynchronous_reads_are_queued(a, b):
    put(f"{a}/depth", os.urandom(MIB))
    yield
    memory, fd = mmap.mmap(-1, 8 * 4096), os.open(f"{b}/depth", os.O_RDONLY | os.O_DIRECT)
    with contextlib.closing(Aio()) as aio:
        input("freeze storage\n")
        for number in range(8):
            aio.submit(Aio.READ, fd, address_of(memory) + number * 4096, 4096, number * 65536)
        input("thaw storage\n")
        assert [aio.result() for _ in range(8)] == [4096] * 8
    os.close(fd)
    data = get(f"{a}/depth")
    assert memory[:] == b"".join(data[number * 65536 :][:4096] for number in range(8))


def a_new_worker_appends_no_piece_twice(a, b):
    yield
    shared, own = (os.open(f"{a}/{name}", os.O_CREAT | os.O_WRONLY | os.O_APPEND) for name in ("shared", "own"))
    flagged, other = os.open(f"{a}/flagged", os.O_CREAT | os.O_WRONLY), os.open(f"{b}/shared", os.O_WRONLY | os.O_APPEND)
    over, counts = threading.Event(), collections.Counter()

    def appender(fd, letter, flags=0):
        def append():
            while not over.is_set():
                assert os.pwritev(fd, [b"<", *[letter] * 1000, b">"], 0, flags) == 1002
                counts[fd] += 1
            os.close(fd)

        return append

    def kill():
        try:
            for _ in range(4):
                before = counts.copy()
                eventually(lambda before=before: all(counts[fd] > before[fd] + 2 for fd in (shared, own, flagged, other)))
                input("kill the worker\n")
        finally:
            over.set()

    together(appender(shared, b"p"), appender(own, b"p"), appender(flagged, b"p", os.RWF_APPEND), appender(other, b"q"), kill)
    assert records_of(f"{b}/shared") == {(b"p", 1002): counts[shared], (b"q", 1002): counts[other]}
    assert records_of(f"{b}/own") == {(b"p", 1002): counts[own]}
    assert records_of(f"{b}/flagged") == {(b"p", 1002): counts[flagged]}


CHECKS = [
    a_revoked_acl_grants_nothing_under_a_new_name,
    getxattr_returns_the_newest_acl,
    a_racing_stat_does_not_hide_a_local_change,
    a_former_owner_cannot_take_a_file_back,
    a_directory_in_use_follows_a_remote_rename,
    a_working_directory_keeps_its_path_beside_lookups_of_the_old_one,
    a_working_directory_that_another_host_removes_loses_its_path,
    a_directory_that_another_host_has_moved_can_be_renamed,
    what_another_host_has_removed_stays_usable,
    a_removed_directory_never_seems_to_have_lost_its_attributes,
    one_of_two_equal_renames_succeeds,
    a_renamed_inode_is_usable_under_its_new_name,
    a_name_that_is_replaced_or_removed_never_gives_estale,
    a_link_to_a_file_that_is_being_removed_gives_no_eperm,
    an_open_file_outlives_a_removal_on_its_own_host,
    appends_of_several_requests_stay_whole,
    a_recall_does_not_split_an_append,
    the_flags_of_a_call_decide_where_it_writes,
    the_pieces_of_an_asynchronous_append_keep_their_order,
    a_failed_asynchronous_write_removes_no_remote_data,
    asynchronous_reads_are_queued,
    a_new_worker_appends_no_piece_twice,
]


def advance(check):
    input("next check\n")
    try:
        next(check, None)
    except (AssertionError, OSError, threading.BrokenBarrierError):
        traceback.print_exc()
        return [check.__name__]
    return []


def run(checks):
    failed = [name for check in checks for name in advance(check)]
    input("alone\n")
    failed += [name for check in checks for name in advance(check)]
    print("failed:", failed, flush=True)


if __name__ == "__main__":
    first, second, *only = sys.argv[1:]
    run([check(first, second) for check in CHECKS if not only or check.__name__ in only])
