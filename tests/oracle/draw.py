"""Draws random calls. It makes each on ext4, so that the next can use the files and slots that exist."""

import os
import stat
from dataclasses import dataclass

import handles
from program import call

# The calls of each feature, with their weights.
FEATURES = {
    "io": {"write": 6, "read": 4, "seek": 1, "stat": 2},
    "append": {"append": 6, "set_append": 1, "seek": 1},
    "descriptors": {"open": 4, "close": 4, "dup": 1, "reopen": 1, "tmpfile": 1, "link_fd": 1},
    "files": {"put": 5, "get": 3, "publish": 2},
    "sizes": {"truncate": 3, "fallocate": 4, "find_holes": 2, "stat": 2},
    "transfers": {"send": 3, "receive": 2, "copy": 4, "copy_large": 1},
    "direct": {"direct": 3, "aio": 3},
    "syncs": {"sync": 3, "advise": 1},
    "mappings": {"mmap": 1, "load": 4, "store": 4, "msync": 1, "munmap": 1, "map_privately": 1, "section": 3},
    "locks": {"lock": 5, "test_lock": 2, "flock": 3, "close": 1},
    "names": {"rename": 5, "unlink": 3, "link": 2, "symlink": 1, "readlink": 1, "mknod": 1, "stat": 2, "publish": 1},
    "directories": {"mkdir": 3, "rmdir": 1, "move_directory": 3, "listdir": 2},
    "anchors": {"chdir": 2, "getcwd": 3, "opendir": 1, "move_directory": 2, "listdir": 2},
    "streams": {"opendir": 1, "readdir": 6, "rewinddir": 1, "create": 2, "unlink": 1},
    "permissions": {"chmod": 3, "chown": 2, "access": 2, "probe": 3, "stat": 2},
    "acls": {"set_acl": 4, "access": 3, "probe": 3, "getxattr": 1},
    "xattrs": {"setxattr": 4, "getxattr": 2, "listxattr": 2, "removexattr": 1, "set_name": 1},
    "times": {"utimens": 2, "stat": 3, "stamp": 6},
    "programs": {"install": 2, "execute": 3, "ask": 2, "finish": 1},
    "handles": {"name_to_handle": 3, "by_handle": 8, "enter_handle": 2, "unlink": 1, "rmdir": 1, "move_directory": 2},
}
NAMES = ["f", "g", "h", "\udcff\udcfe odd \n", "n" * 255, "...", "ff"]
DIRECTORY_NAMES = ["d", "e", "dd"]
SIGNALS = ["TERM", "TERM", "INT", "ALRM", "USR1"]
_KEYS = ["user.a", "user.b", "trusted.c"]
_SLOTS = 6


@dataclass(frozen=True)
class Style:
    """What all calls of one program share. Few names make the hosts meet."""

    names: list
    directories: list
    # The usual bound of offsets and lengths.
    scale: int
    # The share of calls that users other than root make, and of paths that are relative.
    unprivileged: float
    relative: float
    # The share of calls that get signals, and of reads, writes and syncs that go through io_uring.
    signalled: float
    ringed: float


class Drawer:
    """Each `draw_*` method returns the calls for one process, or none if they do not apply now.

    It may first emit calls that these need, such as an `open`.
    """

    def __init__(self, random, reference, style):
        self._random, self._reference, self.style = random, reference, style
        self.steps = []
        self._tags = 0

    def emit(self, step):
        self.steps.append(step)
        self.apply(step)

    def apply(self, step):
        resolved = self._reference.resolve(step, self._reference.slots(step.process))
        if resolved:
            self._reference.call(resolved)

    def draw(self, kind, process):
        calls = getattr(self, "draw_" + kind)(process) or []
        identity = {}
        if self._chance(self.style.unprivileged):
            identity["user"] = self._random.randint(1, 3)
        if self._chance(0.1):
            identity["umask"] = self._pick(0, 0o077)
        return [self._in_some_manner(step.with_arguments(**identity)) for step in calls]

    def _in_some_manner(self, step):
        if step.name in ("read", "write", "sync") and self._chance(self.style.ringed):
            step = step.with_arguments(ring=True)
        # A signal may end the wait for a child on any file system.
        if "child" not in step.arguments and self._chance(self.style.signalled):
            step = step.with_arguments(signal=self._pick(*SIGNALS))
        return step

    def relay(self, giver, taker, by_handle):
        """One process changes a file, and another reads all of it at once, in any way that leads to its bytes."""
        path, fd = self.path(new=0.3), self._free(taker)
        if self._chance(0.3):
            path = f"/relay{self._tag()}/f"
            self.emit(call(giver, "mkdir", path=os.path.dirname(path), mode=0o777, umask=0))
        self.emit(self.put(giver, path=path))
        flags = self._pick("RDONLY", "RDONLY", "RDWR")
        if by_handle:
            self.emit(call(giver, "name_to_handle", keep=0, path=path))
            self.emit(call(taker, "open_handle", fd=fd, handle=0, flags=flags))
        else:
            self.emit(call(taker, "open", fd=fd, path=path, flags=flags))
        for number in range(self._random.randint(2, 3)):
            if number:
                self._change(giver, path)
            if number or self._chance(0.5):
                self._read_whole(taker, fd)

    def _change(self, process, path):
        fd = _SLOTS + 3
        self.emit(call(process, "open", fd=fd, path=path, flags=self._pick("WRONLY", "WRONLY|APPEND")))
        truncate = call(process, "truncate", fd=fd, size=self._size())
        self.emit(self._in_some_manner(self._pick(truncate, *self._write(process, fd, None))))
        self.emit(call(process, "close", fd=fd))

    def _read_whole(self, process, fd):
        whole, to = {"fd": fd, "offset": 0, "size": 4 * self.style.scale}, _SLOTS + 3
        how = self._pick("read", "sendfile", "splice", "copy_file_range", "copy_file_range")
        if how == "read":
            self.emit(self._in_some_manner(call(process, "read", **whole)))
        elif how != "copy_file_range" and self._chance(0.5):
            self.emit(call(process, "send", **whole, how=how))
        else:
            self.emit(call(process, "open", fd=to, path="/copy", flags="WRONLY|CREAT|TRUNC"))
            self.emit(call(process, "copy", **whole, to=to, to_offset=0, how=how))
            self.emit(call(process, "close", fd=to))
            self.emit(call(process, "get", path="/copy"))

    # ---- arguments ----

    def _chance(self, probability):
        return self._random.random() < probability

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _sometimes(self, probability, value):
        return value if self._chance(probability) else None

    def _tag(self):
        self._tags += 1
        return self._tags

    def _size(self):
        scale = self.style.scale
        return self._pick(1, min(scale, 511), min(scale, 4096), *(self._random.randint(1, scale) for _ in range(3)))

    def _offset(self):
        # Faults cluster at the boundaries of pages, requests and chunks.
        span = 2 * self.style.scale
        edge = self._random.choice([edge for edge in (1, 512, 4096, 65536, 1 << 20, 4 << 20) if edge <= span])
        return max(0, self._random.randint(0, span) // edge * edge + self._pick(-1, 0, 0, 1))

    def _range(self):
        return {"offset": self._offset(), "size": self._size()}

    def _aligned_range(self):
        return {"offset": self._offset() // 4096 * 4096, "size": self._size() // 4096 * 4096 + 4096}

    def _pieces(self):
        return self._sometimes(0.3, self._pick(2, 7, 40, 300, 1000))

    def _existing(self, test):
        found = []
        for base, directories, files in os.walk(self._reference.root):
            paths = (os.path.join(base, name) for name in directories + files)
            found += [path[len(self._reference.root) :] for path in paths if test(os.lstat(path).st_mode)]
        return sorted(found)

    def _directory(self):
        return self._pick("", *self._existing(stat.S_ISDIR))

    def _name(self):
        return "n" * 256 if self._chance(0.003) else self._random.choice(self.style.names)

    def path(self, test=stat.S_ISREG, new=0.15):
        """An absolute path: mostly that of an existing file which passes the test."""
        existing = self._existing(test)
        if existing and not self._chance(new):
            return self._random.choice(existing)
        return f"{self._directory()}/{self._name()}"

    def _directory_path(self):
        return f"{self._directory()}/{self._random.choice(self.style.directories or DIRECTORY_NAMES[:1])}"

    def _where(self, process, path, at="at", key="path"):
        """A path as it is, or its last name below the working directory, a descriptor, or the parent of either."""
        if not self._chance(self.style.relative):
            return {key: path}
        relative = self._pick("", "", "../") + (os.path.basename(path) or ".")
        directories = self._fds(process, stat.S_ISDIR)
        return {key: relative} | (
            {at: self._random.choice(directories)} if at and directories and self._chance(0.5) else {}
        )

    def with_one_lookup(self, step, directories_move):
        """The same call without the lookups that are separate steps on ext4 too: of links, and of parents that move."""
        arguments = {name: value for name, value in step.arguments.items() if name != "follow"}
        if step.name == "open":
            arguments["flags"] += "" if "NOFOLLOW" in arguments["flags"] else "|NOFOLLOW"
        for key, at, fd in (("path", "at", _SLOTS), ("new", "new_at", _SLOTS + 1)):
            parent, name = os.path.split(arguments.get(key, ""))
            if directories_move and parent not in ("", "/"):
                self.emit(call(step.process, "close", fd=fd))
                self.emit(call(step.process, "opendir", fd=fd, path=parent, at=arguments.get(at)))
                arguments |= {key: name, at: fd}
        return call(step.process, step.name, **arguments)

    def _target(self, process, at="at"):
        """Any file, by a descriptor or a path."""
        fds = self._fds(process, lambda _: True)
        if fds and self._chance(0.35):
            return {"fd": self._random.choice(fds)}
        return self._where(process, self.path(lambda _: True, new=0.05), at)

    def _fds(self, process, test, access=None):
        fds = self._reference.slots(process)["fds"]
        return [
            slot
            for slot, (file, flags) in sorted(fds.items())
            if test(file.mode) and (access is None or (flags & (os.O_ACCMODE | os.O_PATH)) in (access, os.O_RDWR))
        ]

    def _free(self, process, table="fds"):
        """An empty slot, if necessary after emptying one."""
        used = self._reference.slots(process)[table]
        slot = self._random.choice([slot for slot in range(_SLOTS) if slot not in used] or range(_SLOTS))
        if slot in used:
            name, argument = {"fds": ("close", "fd"), "views": ("munmap", "view"), "children": ("finish", "child")}[
                table
            ]
            self.emit(call(process, name, **{argument: slot}))
        return slot

    def _fd(self, process, access=os.O_RDWR):
        """A regular file's descriptor, nearly always one with that access."""
        fds = self._fds(process, stat.S_ISREG, None if self._chance(0.03) else access)
        if fds:
            return self._random.choice(fds)
        exact = {os.O_RDONLY: "RDONLY", os.O_WRONLY: "WRONLY", os.O_RDWR: "RDWR"}[access]
        fd = self._free(process)
        self.emit(call(process, "open", fd=fd, path=self.path(), flags=self._pick(exact, "RDWR") + "|CREAT"))
        return fd

    # ---- descriptors ----

    def draw_open(self, process):
        flags = [self._pick("RDWR", "RDWR", "RDONLY", "WRONLY")]
        chances = {"CREAT": 0.5, "EXCL": 0.1, "TRUNC": 0.2, "APPEND": 0.25, "DSYNC": 0.1, "NOFOLLOW": 0.1, "PATH": 0.03}
        flags += [flag for flag, chance in chances.items() if self._chance(chance)]
        where = self._where(process, self.path(lambda mode: not stat.S_ISDIR(mode), new=0.3))
        mode = self._sometimes(0.3, self._pick(0o600, 0o666, 0o777, 0o6755))
        return [call(process, "open", fd=self._free(process), **where, flags="|".join(flags), mode=mode)]

    def draw_tmpfile(self, process):
        flags = self._pick("TMPFILE|RDWR", "TMPFILE|RDWR", "TMPFILE|WRONLY|EXCL")
        path, mode = self._directory() or "/", self._pick(0o644, 0o2770)
        return [call(process, "open", fd=self._free(process), path=path, flags=flags, mode=mode)]

    def draw_close(self, process):
        fds = self._fds(process, lambda _: True)
        return fds and [call(process, "close", fd=self._random.choice(fds))]

    def draw_dup(self, process):
        return [call(process, "dup", to=self._free(process), fd=self._fd(process, os.O_RDONLY))]

    def draw_reopen(self, process):
        flags = self._pick("RDONLY", "RDWR", "WRONLY|APPEND")
        return [call(process, "reopen", to=self._free(process), fd=self._fd(process, os.O_RDONLY), flags=flags)]

    def draw_set_append(self, process):
        return [call(process, "set_append", fd=self._fd(process, os.O_WRONLY), on=self._chance(0.6))]

    def draw_seek(self, process):
        whence = self._pick("SET", "CUR", "END", "END")
        offset = self._offset() if whence == "SET" else self._pick(0, 0, -1, 10)
        return [call(process, "seek", fd=self._fd(process, os.O_WRONLY), offset=offset, whence=whence)]

    # ---- file handles ----

    def draw_name_to_handle(self, process):
        return [call(process, "name_to_handle", keep=self._random.randrange(handles.SLOTS), **self._target(process))]

    def _handle(self, process, test):
        """A slot whose file passes the test. The kernel has often forgotten that file."""
        known = self._reference.slots(process)["handles"]
        slots = [slot for slot, (mode, _) in known.items() if test(mode)]
        slot = self._random.choice(slots or range(handles.SLOTS))
        if not slots:
            self.emit(call(process, "name_to_handle", keep=slot, path=self.path(test, new=0)))
        if self._chance(0.6):
            self.emit(call(process, "drop_caches"))
        return slot

    def draw_by_handle(self, process):
        handle = self._handle(process, self._pick(stat.S_ISREG, lambda _: True))
        flags = self._pick("RDONLY", "RDONLY", "RDWR", "RDWR", "WRONLY|APPEND", "PATH")
        if self._chance(0.5):
            return [call(process, "probe_handle", handle=handle, flags=flags)]
        return [call(process, "open_handle", fd=self._free(process), handle=handle, flags=flags)]

    def draw_enter_handle(self, process):
        """The kernel must connect a directory to the root."""
        fd = self._free(process)
        self.emit(call(process, "open_handle", fd=fd, handle=self._handle(process, stat.S_ISDIR), flags="RDONLY"))
        return [call(process, "listdir", path="..", at=fd), call(process, "chdir", fd=fd), call(process, "getcwd")]

    # ---- data ----

    def _write(self, process, fd, flags):
        arguments = {"size": self._size(), "tag": self._tag(), "offset": self._sometimes(0.6, self._offset())}
        then_stat = self._sometimes(0.3, True)
        return [call(process, "write", fd=fd, **arguments, pieces=self._pieces(), flags=flags, then_stat=then_stat)]

    def draw_write(self, process):
        return self._write(process, self._fd(process, os.O_WRONLY), self._sometimes(0.1, self._pick("DSYNC", "SYNC")))

    def draw_stamp(self, process):
        return [
            step.with_arguments(then_stat=True) for step in self._write(process, self._fd(process, os.O_WRONLY), None)
        ]

    def draw_append(self, process):
        if self._chance(0.25):
            return self._write(process, self._fd(process, os.O_WRONLY), self._pick("APPEND", "APPEND|DSYNC"))
        fds = self._reference.slots(process)["fds"]
        appending = [fd for fd in self._fds(process, stat.S_ISREG, os.O_WRONLY) if fds[fd][1] & os.O_APPEND]
        fd = self._random.choice(appending) if appending else self._free(process)
        if not appending:
            self.emit(
                call(process, "open", fd=fd, path=self.path(), flags=self._pick("WRONLY", "RDWR") + "|CREAT|APPEND")
            )
        return self._write(process, fd, None)

    def draw_read(self, process):
        offset = self._sometimes(0.7, self._offset())
        return [
            call(
                process,
                "read",
                fd=self._fd(process, os.O_RDONLY),
                size=self._size(),
                offset=offset,
                pieces=self._pieces(),
            )
        ]

    def put(self, process, **where):
        options = {"pieces": self._sometimes(0.3, 3), "sync": self._sometimes(0.15, True)}
        return call(process, "put", **where, size=self._size(), tag=self._tag(), **options)

    def draw_put(self, process):
        return [self.put(process, **self._where(process, self.path(new=0.4)))]

    def draw_create(self, process):
        return [self.put(process, path=f"{self._directory()}/{self._name()[:200]}{self._random.randrange(20)}")]

    def draw_publish(self, process, path=None):
        """Makes a file or link under a temporary name, and renames it."""
        path = path or self.path()
        temporary = os.path.join(os.path.dirname(path), "temporary")
        if self._chance(0.85):
            first = self.put(process, path=temporary)
        else:
            first = call(process, "symlink", path=temporary, target=self._name())
        return [first, call(process, "rename", path=temporary, new=path)]

    def draw_get(self, process):
        return [call(process, "get", **self._where(process, self.path()))]

    def draw_direct(self, process):
        return [
            call(process, "direct", path=self.path(), **self._aligned_range(), tag=self._sometimes(0.5, self._tag()))
        ]

    def transfers(self):
        return {
            "path": self.path(),
            **self._aligned_range(),
            "size": self._pick(4096, 16384),
            "count": self._pick(1, 4, 32),
        }

    def draw_aio(self, process):
        return [call(process, "aio", **self.transfers(), tag=self._sometimes(0.5, self._tag()))]

    def draw_send(self, process):
        return [
            call(
                process,
                "send",
                fd=self._fd(process, os.O_RDONLY),
                **self._range(),
                how=self._pick("sendfile", "splice"),
            )
        ]

    def draw_receive(self, process):
        how = self._pick("sendfile", "splice")
        return [call(process, "receive", fd=self._fd(process, os.O_WRONLY), **self._range(), tag=self._tag(), how=how)]

    def draw_copy(self, process):
        if len(self._fds(process, stat.S_ISREG)) < 2:
            self.emit(call(process, "open", fd=self._free(process), path=self.path(new=0.5), flags="RDWR|CREAT"))
        files = {"fd": self._fd(process, os.O_RDONLY), "to": self._fd(process, os.O_WRONLY)}
        how = self._pick("copy_file_range", "copy_file_range", "sendfile", "splice")
        return [call(process, "copy", **files, **self._range(), to_offset=self._offset(), how=how)]

    def draw_copy_large(self, process):
        """A copy that the storage nodes can make: more than 1 MiB, to the end of a file or beyond it."""
        source, target = self._fd(process), self._fd(process, os.O_WRONLY)
        size = self._random.randint(1_100_000, 1_600_000)
        offset = self._pick(0, 1, 3 << 20)
        self.emit(call(process, "write", fd=source, offset=offset, size=size, tag=self._tag()))
        fds = self._reference.slots(process)["fds"]
        # Repeated copies must not grow a file without bounds.
        if target not in fds or fds[target][0].size > 6 << 20:
            return []
        to_offset = fds[target][0].size + self._pick(0, 0, 1, 100_000)
        extent = {"offset": offset, "size": size + self._pick(0, 5000), "to_offset": to_offset}
        return [call(process, "copy", fd=source, to=target, **extent, how="copy_file_range")]

    def draw_truncate(self, process):
        file = {"fd": self._fd(process, os.O_WRONLY)} if self._chance(0.5) else self._where(process, self.path(), None)
        return [call(process, "truncate", **file, size=self._pick(0, self._offset(), self._size()))]

    def draw_fallocate(self, process):
        usual = ["", "KEEP_SIZE", "PUNCH_HOLE|KEEP_SIZE", "ZERO_RANGE", "ZERO_RANGE|KEEP_SIZE"]
        refused = ["PUNCH_HOLE", "ZERO_RANGE|PUNCH_HOLE|KEEP_SIZE", "COLLAPSE_RANGE", "INSERT_RANGE"]
        mode = self._random.choice(refused if self._chance(0.1) else usual)
        extent = self._range() | ({"size": 0} if self._chance(0.02) else {})
        return [call(process, "fallocate", fd=self._fd(process, os.O_WRONLY), **extent, mode=mode)]

    def draw_find_holes(self, process):
        return [call(process, "find_holes", fd=self._fd(process, os.O_RDONLY), offset=self._offset())]

    def draw_sync(self, process):
        how = self._pick("fsync", "fsync", "fdatasync", "sync_file_range")
        fds = self._fds(process, lambda _: True) or [self._fd(process, os.O_WRONLY)]
        return [call(process, "sync", fd=self._random.choice(fds), how=how)]

    def draw_advise(self, process):
        return [call(process, "advise", fd=self._fd(process, os.O_RDONLY), advice=self._pick("DONTNEED", "WILLNEED"))]

    # ---- mappings ----

    def draw_mmap(self, process, fd=None):
        writable = fd is not None or self._chance(0.7)
        fd = self._fd(process, os.O_RDWR if writable else os.O_RDONLY) if fd is None else fd
        extent = {"size": 3 * self.style.scale, "offset": self._sometimes(0.1, 4096)}
        return [call(process, "mmap", view=self._free(process, "views"), fd=fd, **extent, writable=writable)]

    def _view(self, process):
        if not self._reference.slots(process)["views"]:
            self.emit(*self.draw_mmap(process))
        return self._random.choice(sorted(self._reference.slots(process)["views"]) or [0])

    def draw_load(self, process):
        return [call(process, "load", view=self._view(process), **self._range())]

    def _store(self, process, view):
        return call(process, "store", view=view, **self._range(), tag=self._tag(), sync=self._sometimes(0.5, True))

    def draw_store(self, process):
        return [self._store(process, self._view(process))]

    def draw_msync(self, process):
        return [call(process, "msync", view=self._view(process))]

    def draw_munmap(self, process):
        return [call(process, "munmap", view=self._view(process))]

    def draw_map_privately(self, process):
        return [call(process, "map_privately", fd=self._fd(process, os.O_RDONLY), **self._range(), tag=self._tag())]

    def draw_section(self, process):
        """Reads and changes a mapped file under its lock."""
        fd = self._fd(process)
        slots = self._reference.slots(process)
        inode = fd in slots["fds"] and slots["fds"][fd][0].inode
        views = [slot for slot, (file, _) in sorted(slots["views"].items()) if file.inode == inode]
        if not views:
            self.emit(*self.draw_mmap(process, fd))
        view = views[0] if views else self.steps[-1].get("view")
        lock, unlock = (call(process, "lock", fd=fd, kind=kind, start=0, size=0) for kind in ("WRLCK", "UNLCK"))
        return [
            lock,
            call(process, "load", view=view, offset=0, size=3 * self.style.scale),
            self._store(process, view),
            unlock,
        ]

    # ---- locks ----

    def _lock(self, process, name, kinds):
        extent = {"start": self._random.randrange(20), "size": self._random.randrange(15)}
        return [
            call(process, name, fd=self._fd(process), kind=self._pick(*kinds), **extent, ofd=self._sometimes(0.4, True))
        ]

    def draw_lock(self, process):
        return self._lock(process, "lock", ("RDLCK", "WRLCK", "UNLCK"))

    def contend(self, waiter, holder):
        """Makes the holder lock a file that both open. Returns the waiter's lock call, and the holder's release."""
        path, fds = self.path(), {}
        for process in (holder, waiter):
            fds[process] = self._free(process)
            self.emit(call(process, "open", fd=fds[process], path=path, flags="RDWR|CREAT"))
        if self._chance(0.3):
            name, unlock, extent = "flock", "UN", {}
            kinds = self._pick(("EX", "EX"), ("EX", "SH"), ("SH", "EX"))
        else:
            name, unlock = "lock", "UNLCK"
            kinds = self._pick(("WRLCK", "WRLCK"), ("WRLCK", "RDLCK"), ("RDLCK", "WRLCK"))
            extent = {"start": self._pick(0, 10), "size": self._pick(0, 5), "ofd": self._sometimes(0.4, True)}
        self.emit(call(holder, name, fd=fds[holder], kind=kinds[0], **extent))
        release = self._pick(
            call(holder, name, fd=fds[holder], kind=unlock, **extent),
            call(holder, "close", fd=fds[holder]),
            call(holder, "exit"),
        )
        return call(waiter, name, fd=fds[waiter], kind=kinds[1], **extent), release

    def draw_test_lock(self, process):
        return self._lock(process, "test_lock", ("RDLCK", "WRLCK"))

    def draw_flock(self, process):
        return [call(process, "flock", fd=self._fd(process, os.O_RDONLY), kind=self._pick("SH", "EX", "UN"))]

    # ---- names ----

    def _any(self, process, new=0.1):
        return self._where(process, self.path(lambda _: True, new))

    def _new(self, process):
        return self._where(process, self.path(lambda _: True, new=0.7), "new_at", "new")

    def draw_rename(self, process):
        flags = self._sometimes(0.4, self._pick("NOREPLACE", "EXCHANGE", "EXCHANGE", "NOREPLACE|EXCHANGE"))
        return [call(process, "rename", **self._any(process), **self._new(process), flags=flags)]

    def draw_new_name(self, process):
        path = self.path(lambda _: True, new=0)
        return [call(process, self._pick("rename", "link"), path=path, new=f"{self._directory()}/name{self._tag()}")]

    def draw_move_directory(self, process):
        path = self.path(stat.S_ISDIR, new=0)
        targets = [self._directory_path() for _ in range(4)]
        possible = [
            new for new in targets if not new.startswith(path + "/") and new not in self._existing(stat.S_ISDIR)
        ]
        return [call(process, "rename", path=path, new=(possible if possible and self._chance(0.8) else targets)[0])]

    def draw_unlink(self, process):
        return [call(process, "unlink", **self._any(process))]

    def draw_link(self, process):
        return [call(process, "link", **self._any(process), **self._new(process))]

    def draw_link_fd(self, process):
        return [call(process, "link", fd=self._fd(process, os.O_RDONLY), **self._new(process))]

    def draw_symlink(self, process):
        target = self._pick(self._name(), self.path(), self._directory_path(), "nowhere", "x" * 4095)
        return [call(process, "symlink", **self._where(process, self.path(new=0.9)), target=target)]

    def draw_readlink(self, process):
        return [call(process, "readlink", **self._where(process, self.path(stat.S_ISLNK)))]

    def draw_mknod(self, process):
        return [
            call(
                process,
                "mknod",
                **self._where(process, self.path(new=0.9)),
                kind=self._pick("IFO", "SOCK", "REG", "CHR"),
            )
        ]

    # ---- directories ----

    def draw_mkdir(self, process):
        mode = self._pick(0o755, 0o777, 0o1777, 0o2775, 0o700)
        return [call(process, "mkdir", **self._where(process, self._directory_path()), mode=mode)]

    def draw_rmdir(self, process):
        return [call(process, "rmdir", **self._where(process, self.path(stat.S_ISDIR) + self._pick(*[""] * 9, "/..")))]

    def draw_chdir(self, process):
        fds = self._fds(process, stat.S_ISDIR)
        if fds and self._chance(0.3):
            return [call(process, "chdir", fd=self._random.choice(fds))]
        return [call(process, "chdir", path=".." if self._chance(0.1) else self._directory() or "/")]

    def draw_getcwd(self, process):
        return [call(process, "getcwd")]

    def draw_opendir(self, process):
        return [call(process, "opendir", fd=self._free(process), path=self._directory() or "/")]

    def _stream(self, process):
        if not self._fds(process, stat.S_ISDIR):
            self.emit(*self.draw_opendir(process))
        return self._random.choice(self._fds(process, stat.S_ISDIR))

    def draw_readdir(self, process):
        # The smallest buffer holds one entry with the longest name.
        return [call(process, "readdir", fd=self._stream(process), size=self._pick(280, 280, 4096))]

    def draw_rewinddir(self, process):
        return [call(process, "rewinddir", fd=self._stream(process))]

    def draw_listdir(self, process):
        return [call(process, "listdir", **self._where(process, self._directory() + "/"))]

    # ---- attributes ----

    def draw_stat(self, process):
        return [call(process, "stat", **self._target(process), follow=self._sometimes(0.2, True))]

    def draw_inspect(self, process):
        return [call(process, "inspect", paths=self._existing(lambda _: True)[:12])]

    def draw_access(self, process):
        return [call(process, "access", **self._any(process, 0.02), rights=self._pick(os.R_OK, os.W_OK, os.X_OK))]

    def draw_probe(self, process):
        return [
            call(process, "probe", **self._any(process, 0.02), flags=self._pick("RDONLY", "RDONLY", "WRONLY", "RDWR"))
        ]

    def draw_chmod(self, process):
        mode = self._pick(0o644, 0o600, 0o666, 0o777, 0o4777, 0o2777, 0o2750, 0o2666, 0o1777, 0o070, 0o007, 0o751)
        return [call(process, "chmod", **self._target(process), mode=mode)]

    def draw_chown(self, process):
        owner, group = (self._pick(-1, 0, 1000, 1001, 1002, 1003) for _ in range(2))
        return [call(process, "chown", **self._target(process), owner=owner, group=group)]

    def draw_utimens(self, process):
        seconds, nanoseconds = (-2_000_000_000, -1, 0, 1, 1_234_567_890), (0, 1, 500_000_000, 999_999_999)
        times = tuple(self._pick(*seconds) * 10**9 + self._pick(*nanoseconds) for _ in range(2))
        return [call(process, "utimens", **self._target(process), times=self._sometimes(0.8, times))]

    def draw_setxattr(self, process):
        value = {"key": self._pick(*_KEYS), "size": self._pick(0, 1, 100), "tag": self._tag()}
        return [
            call(
                process,
                "setxattr",
                **self._target(process, None),
                **value,
                flags=self._sometimes(0.3, self._pick(1, 2)),
            )
        ]

    def _key(self):
        return self._pick(*_KEYS, "system.posix_acl_access", "system.posix_acl_default")

    def draw_getxattr(self, process):
        return [call(process, "getxattr", **self._target(process, None), key=self._key())]

    def draw_listxattr(self, process):
        return [call(process, "listxattr", **self._target(process, None))]

    def draw_removexattr(self, process):
        return [call(process, "removexattr", **self._target(process, None), key=self._key())]

    def draw_set_acl(self, process):
        def some(kind, ids):
            return [f"{kind}:{who}" for who in sorted(self._random.sample(ids, self._random.randrange(3)))]

        users, groups = some("u", [1000, 1001, 1002]), some("g", [1000, 1002, 1003])
        mask = ["m:"] if users or groups or self._chance(0.2) else []
        entries = ",".join(
            f"{who}:{self._pick(0, 7, self._random.randrange(8))}" for who in ["u:", *users, "g:", *groups, *mask, "o:"]
        )
        kind = self._pick("access", "access", "default")
        return [call(process, "set_acl", **self._target(process, None), kind=kind, entries=entries)]

    # ---- processes ----

    def draw_install(self, process):
        return [call(process, "put", path=self.path(new=0.5), size=0, tag=self._tag(), mode=0o755, runs=True)]

    def draw_execute(self, process):
        path = self.path(lambda mode: stat.S_ISREG(mode) and mode & 0o111)
        return [call(process, "execute", child=self._free(process, "children"), path=path)]

    def _child(self, process, name):
        children = sorted(self._reference.slots(process)["children"])
        return children and [call(process, name, child=self._random.choice(children))]

    def draw_ask(self, process):
        return self._child(process, "ask")

    def draw_finish(self, process):
        return self._child(process, "finish")

    def draw_set_name(self, process):
        # Linux cuts a name at 15 bytes, wherever that is.
        return [call(process, "set_name", name=self._pick("plain", "a) b (c\n", "\u00e9" * 9))]
