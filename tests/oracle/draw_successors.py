"""Draws a service, the outage of its host, and what another host does to the service's files meanwhile."""

import itertools

import linux
from program import call, event

_TOP = "/service"
# The file that the successor aims at, and one that only the owner uses. Each has a descriptor of the same number.
_TARGET, _OTHER = 0, 1
_PATHS = (f"{_TOP}/target", f"{_TOP}/other")
# Writes stay in the first page, and stores in the last. The kernel writes a whole page back, and that may be stale.
_SIZE = 3 * linux.PAGE
# How the owner uses the target, and the flags that it opens it with.
_USES = {"overwrites": "RDWR", "never writes": "RDWR", "appends": "WRONLY|APPEND", "locks": "RDONLY"}
# What the successor has done with the target before the outage.
_PASTS = ("nothing", "nothing", "opened", "preceded", "moved", "alternated")
_TAKINGS = ("overwrite", "append", "store", "truncate", "rewrite", "punch", "extend", "rename", "replace", "unlink")
_LOCK = f"{_TOP}/lock"
# What the successor does to a lock name of the owner's. A removal alone takes nothing.
_BREAKS = ("remake lock", "replace lock", "remove lock")
_HARMLESS = ("read", "open", "create", "rename elsewhere")
# In seconds. The leader fences after 10.
_OUTAGES = (2, 8, 10, 12, 12, 13, 13, 15)


class SuccessorDrawer:
    def __init__(self, random, hosts):
        self._random = random
        hosts = random.sample(hosts, len(hosts))
        # Processes 7 and 8 make no other calls.
        self._owner, self._successor, self._reader = f"{hosts[0]}7", f"{hosts[1]}7", f"{hosts[-1]}8"
        self._tags = itertools.count(9000)
        self._use, self._past = random.choice(list(_USES)), random.choice(_PASTS)
        self._act = random.choice(_HARMLESS if self._chance(0.3) else _TAKINGS)
        if self._use == "appends" and self._chance(0.6):
            self._act, self._past = "append", random.choice([self._past, "alternated"])
        if self._use == "locks" and self._chance(0.5):
            self._act = "lock"
        if self._chance(0.3):
            self._act = random.choice([*_BREAKS, "rename parent", "rename parent"])
        self._is_lock_a_directory = self._chance(0.5)

    def _chance(self, probability):
        return self._random.random() < probability

    def successors(self, how):
        before = [*self._make_files(), *self._history(), *self._start_owner()]
        files = [_OTHER, _TARGET] if self._use == "overwrites" else [_OTHER]
        busy = [self._write(self._owner, fd) for fd in files if self._chance(0.3)]
        looks = self._looks() if self._chance(0.6) else []
        is_shared = (self._use, self._past, self._act) == ("appends", "alternated", "append")
        if self._chance(0.8 if self._act in _HARMLESS or is_shared else 0.15):
            # A reader fences the owner, because it needs the bytes that the owner still buffers.
            before += [self._write(self._owner, _OTHER) for _ in range(20)]
            looks.append(call(self._reader, "get", path=_PATHS[_OTHER]))
        else:
            before += self._wait()
        seconds = self._random.choice(_OUTAGES)
        # A late successor finds the owner fenced already, if a reader has needed that.
        delay = self._random.choice([delay for delay in (0, 0, 0, 1, 11) if delay < seconds])
        lanes = (before, busy, looks, self._take_over(), self._late_calls())
        return event("successors", *lanes, host=self._owner[0], how=how, seconds=seconds, delay=delay)

    # ---- calls ----

    def _write(self, process, fd):
        """An overwrite, unless the descriptor appends."""
        return call(process, "write", fd=fd, size=100, tag=next(self._tags), offset=self._random.randrange(200))

    def _put(self, process, path, size=100):
        return call(process, "put", path=path, size=size, tag=next(self._tags), sync=True)

    def _make_lock(self, process, path):
        if self._is_lock_a_directory:
            return call(process, "mkdir", path=path)
        return call(process, "symlink", path=path, target=process)

    def _open(self, process):
        appends = self._use == "appends" if process == self._owner else self._act == "append"
        return call(process, "open", fd=_TARGET, path=_PATHS[_TARGET], flags="WRONLY|APPEND" if appends else "RDWR")

    def _stint(self, process):
        """Synced changes. The order of buffered appends from two hosts would be open."""
        writes = [self._write(process, _TARGET) for _ in range(self._random.choice([1, 1, 4]))]
        return [*writes, call(process, "sync", fd=_TARGET)]

    def _looks(self):
        looks = [call(self._reader, name, path=path) for name in ("stat", "get") for path in _PATHS]
        looks += [call(self._reader, name, path=_TOP) for name in ("stat", "listdir")]
        return self._random.sample(looks, self._random.randint(1, len(looks)))

    # ---- before the outage ----

    def _make_files(self):
        maker = self._random.choice([self._owner, self._successor])
        return [call(maker, "mkdir", path=_TOP), *(self._put(maker, path, _SIZE) for path in _PATHS)]

    def _history(self):
        if self._past == "moved":
            processes = [self._owner, self._successor] * self._random.choice([1, 2])
            runs = ([self._open(each), *self._stint(each), call(each, "close", fd=_TARGET)] for each in processes)
            return [step for run in runs for step in run]
        steps = [] if self._past == "nothing" else [self._open(self._successor)]
        return steps + (self._stint(self._successor) if self._past == "preceded" else [])

    def _start_owner(self):
        steps = [
            call(self._owner, "open", fd=_TARGET, path=_PATHS[_TARGET], flags=_USES[self._use]),
            call(self._owner, "open", fd=_OTHER, path=_PATHS[_OTHER], flags="RDWR"),
        ]
        if self._act in _BREAKS:
            # Only a committed name is held. The open file's sync commits it.
            steps += [self._make_lock(self._owner, _LOCK), call(self._owner, "sync", fd=_OTHER)]
        if self._use == "locks":
            steps.append(call(self._owner, "flock", fd=_TARGET, kind="EX"))
        elif self._use != "never writes":
            rounds = self._random.choice([1, 3]) if self._past == "alternated" else 0
            for process in [self._owner, *[self._successor, self._owner] * rounds]:
                steps += self._stint(process)
        return steps + [self._write(self._owner, _OTHER) for _ in range(self._random.choice([0, 1, 4]))]

    def _wait(self):
        """Idle leases end after 3 s, and any reader recalls the others."""
        rest = call(self._owner, "rest", seconds=self._random.choice([0.1, 1.2, 3.3]))
        return [step for part in ([rest], self._looks(), self._looks()) if self._chance(0.5) for step in part]

    # ---- the outage, and after it ----

    def _take_over(self):
        process, path, new = self._successor, _PATHS[_TARGET], f"{_TOP}/new"
        opens = [self._open(process)] if self._past in ("nothing", "moved") else []
        sync = call(process, "sync", fd=_TARGET)
        remove_lock = call(process, "rmdir" if self._is_lock_a_directory else "unlink", path=_LOCK)
        match self._act:
            case "overwrite" | "append":
                return [*opens, self._write(process, _TARGET), sync]
            case "store":
                mmap = call(process, "mmap", view=0, fd=_TARGET, size=_SIZE, writable=True)
                store = call(process, "store", view=0, offset=_SIZE - 100, size=100, tag=next(self._tags), sync=True)
                return [*opens, mmap, store]
            case "truncate":
                by_descriptor = [*opens, call(process, "truncate", fd=_TARGET, size=50)]
                return self._random.choice([by_descriptor, [call(process, "truncate", path=path, size=50)]])
            case "rewrite":
                return [self._put(process, path)]
            case "punch":
                return [*opens, call(process, "fallocate", fd=_TARGET, offset=0, size=500, mode="PUNCH_HOLE|KEEP_SIZE")]
            case "extend":
                return [*opens, call(process, "fallocate", fd=_TARGET, offset=0, size=4 * _SIZE)]
            case "rename":
                return [call(process, "rename", path=path, new=new)]
            case "replace":
                return [self._put(process, new), call(process, "rename", path=new, new=path)]
            case "unlink":
                return [call(process, "unlink", path=path)]
            case "lock":
                return [*opens, call(process, "flock", fd=_TARGET, kind="EX", wait=True)]
            case "rename parent":
                return [call(process, "rename", path=_TOP, new=f"{_TOP}.old"), call(process, "mkdir", path=_TOP)]
            case "rename elsewhere":
                return [call(process, "mkdir", path=new), call(process, "rename", path=new, new=f"{new}er")]
            case "remake lock":
                return [remove_lock, self._make_lock(process, _LOCK), self._put(process, new)]
            case "replace lock":
                return [self._make_lock(process, new), call(process, "rename", path=new, new=_LOCK), self._put(process, new)]
            case "remove lock":
                return [remove_lock]
            case "read":
                return [call(process, "get", path=path)]
            case "open":
                return [call(process, "probe", path=path, flags="RDWR")]
            case "create":
                return [self._put(process, new)]
        raise ValueError(self._act)

    def _late_calls(self):
        process = self._owner
        calls = [
            self._write(process, _TARGET),
            self._write(process, _OTHER),
            call(process, "truncate", fd=_OTHER, size=1000),
            self._put(process, f"{_TOP}/late"),
            call(process, "mkdir", path=f"{_TOP}/later"),
        ]
        return self._random.sample(calls, self._random.randint(2, len(calls)))
