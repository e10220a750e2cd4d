"""Makes a program from a seed.

Each program uses a few random features only ("swarm testing"), so that their calls meet often and no common fault hides
the rare ones. A seed gives the same program whatever the product does.
"""

import contextlib
import os
import random
from dataclasses import dataclass, replace

from draw import DIRECTORY_NAMES, FEATURES, NAMES, Drawer, Style
from draw_interruptions import InterruptionDrawer
from draw_jobs import JobDrawer
from draw_successors import SuccessorDrawer
from program import call, event
from reference import Reference

# The share of programs that have each kind of event.
EVENTS = {
    "races": 0.3,
    "watches": 0.12,
    "remounts": 0.15,
    "pauses": 0.15,
    "workers": 0.08,
    "evictions": 0.15,
    "stalls": 0.08,
    "freezes": 0.05,
    "cuts": 0.04,
    "rates": 0.08,
    "quotas": 0.08,
    "crashes": 0.15,
    "kills": 0.1,
    "takeovers": 0.015,
    "records": 0.08,
    "sections": 0.08,
    "successors": 0.08,
    "interruptions": 0.15,
    "snapshots": 0.15,
    "caches": 0.15,
}
# The share of programs whose processes differ from plain ones in each way.
CALLERS = {"signals": 0.2, "rings": 0.2, "containers": 0.1, "sidecars": 0.1}
_ENDINGS = ("crashes", "kills", "takeovers", "records", "sections", "successors", "interruptions")
# Jobs are there to be disturbed, so programs with jobs have these more often.
_WITH_JOBS = {"freezes": 0.4, "cuts": 0.4, "rates": 0.15, "quotas": 0.2, "signals": 0.2}
# Just past each timeout: cached names, write-back, idle leases, read leases and access times, and silent sessions.
_PAUSES = (0.3, 1.2, 3.3, 5.5, 5.5, 11)
_PAUSE_SECONDS_MAX = 12

# Calls that change nothing, and so can be repeated or made beside a frozen host.
_READS = (
    "stat",
    "get",
    "listdir",
    "access",
    "getxattr",
    "listxattr",
    "readlink",
    "getcwd",
    "test_lock",
    "load",
    "probe",
)
# Calls that ext4 makes under the lock of one inode, through a descriptor.
_RACING_ON_DESCRIPTORS = (
    "write",
    "append",
    "truncate",
    "fallocate",
    "chmod",
    "chown",
    "utimens",
    "setxattr",
    "set_acl",
    "lock",
)
# A lookup and the rest of a call are two steps, so only two of these race.
_RACING_ON_PATHS = (
    "open",
    "rename",
    "move_directory",
    "unlink",
    "link",
    "symlink",
    "mkdir",
    "rmdir",
    "stat",
    "readlink",
)
_REPEATABLE = (
    "write",
    "read",
    "store",
    "load",
    "msync",
    "truncate",
    "fallocate",
    "sync",
    "put",
    "get",
    "send",
    "stat",
    "lock",
)


@dataclass(frozen=True)
class Limits:
    """The command line's restrictions on programs."""

    hosts: int | None = None
    options: str | None = None
    steps: int | None = None
    required: tuple = ()
    excluded: tuple = ()
    scale: int | None = None


def generate(seed, ext4, limits):
    with contextlib.closing(Reference(ext4)) as reference:
        return _Generator(seed, reference, limits).program()


class _Generator:
    def __init__(self, seed, reference, limits):
        source = random.Random(seed)
        self._random, self._reference, self._limits = source, reference, limits
        allowed = [name for name in FEATURES if name not in limits.excluded]
        features = source.sample(allowed, min(len(allowed), source.choice([1, 2, 2, 3, 3, 4, 6, len(allowed)])))
        # Tests name seeds for their programs, so these features have their own sources and shift no other draw.
        apart = ("successors", "interruptions", "snapshots", "caches")
        sources = {name: random.Random(f"{name} {seed}") for name in apart}
        events = [name for name, share in (EVENTS | CALLERS).items() if sources.get(name, source).random() < share]
        if {"records", "sections"} & {*events, *limits.required}:
            events += [name for name, share in _WITH_JOBS.items() if source.random() < share]
        self._features = sorted({*features, *events} - set(limits.excluded) | set(limits.required))
        self._snapshot_source = sources["snapshots"]
        self._cache_source = sources["caches"]
        self._weights = {}
        for name in (name for name in self._features if name not in ("snapshots", "caches")):
            emphasis = source.choice([1, 1, 3])
            for kind, weight in FEATURES.get(name, {}).items():
                self._weights[kind] = self._weights.get(kind, 0) + weight * emphasis

        self._hosts = list("abc"[: limits.hosts or source.choice([1, 2, 2, 2, 2, 2, 3, 3])])
        alone = ["", "exclusive", "writeback_cache"] if len(self._hosts) == 1 else [""]
        self._options = source.choice(alone) if limits.options is None else limits.options
        self._processes_per_host = source.choice([1, 1, 2])
        self._mounted = []
        self._paused = 0

        has_users = self._has("permissions", "acls") or source.random() < 0.15
        has_directories = self._has("directories", "anchors", "handles") or source.random() < 0.3
        style = Style(
            names=NAMES[: source.choice([1, 1, 2, 3, len(NAMES)])],
            directories=DIRECTORY_NAMES[: source.choice([2, 3])] if has_directories else [],
            scale=limits.scale or source.choice([100, 100, 5000, 5000, 40_000, 40_000, 300_000, 2_500_000]),
            unprivileged=source.choice([0.3, 0.6]) if has_users else 0,
            relative=0.5 if self._has("anchors") else 0.05,
            signalled=0.7 if self._has("signals") else 0,
            ringed=0.6 if self._has("rings") else 0,
        )
        self._drawer = Drawer(source, reference, style)

    def _has(self, *features):
        return any(name in self._features for name in features)

    def _add(self, name, *lanes, **arguments):
        self._drawer.steps.append(event(name, *lanes, **arguments))

    def _process(self, host=None):
        return f"{host or self._random.choice(self._mounted)}{self._random.randrange(self._processes_per_host)}"

    def _processes(self):
        return [f"{host}{number}" for host in self._mounted for number in range(self._processes_per_host)]

    def _kind(self, among=None):
        weights = {kind: weight for kind, weight in self._weights.items() if among is None or kind in among}
        return self._random.choices(list(weights), list(weights.values()))[0] if weights else self._random.choice(among)

    def program(self):
        self._begin()
        length = self._random.choice([30, 60, 120]) // (2 if self._drawer.style.scale > 1 << 20 else 1)
        length = self._limits.steps or length
        # How often each event is expected in a hundred steps.
        rates = {"races": 25, "watches": 4, "remounts": 4, "pauses": 5, "workers": 2, "evictions": 6, "stalls": 4}
        rates = {name: rate for name, rate in rates.items() if self._has(name)}
        rates |= {"audits": self._random.choice([0, 1, 5]), "echoes": 15, "loops": 2, "calls": 80}
        rates |= {"storms": 2} if self._has("times") else {}
        rates |= {"waits": 5} if self._has("locks") else {}
        rates |= {"relays": 4} if self._has("transfers", "handles") else {}
        # One outage is slow enough, and jobs have their own.
        has_own = self._has("records", "sections", "successors", "interruptions")
        has_outage = self._has("freezes", "cuts") and not has_own
        freeze_at = self._random.randrange(length) if has_outage else None
        for number in range(length):
            if number == freeze_at:
                self._freezes()
            getattr(self, "_" + self._random.choices(list(rates), list(rates.values()))[0])()
            if self._has("snapshots") and self._snapshot_source.random() < 0.1:
                self._snapshots()
            if self._has("caches") and self._cache_source.random() < 0.15:
                self._caches()
        if self._has("snapshots"):
            self._audit_snapshots()
        self._end()
        return self._drawer.steps

    def _snapshots(self):
        """Takes a snapshot, in place of any that has its name."""
        called = self._snapshot_source.choice(["monday", "tuesday", "wednesday"])
        self._add("delete_snapshot", called=called)
        self._add("snapshot", called=called)
        if self._snapshot_source.random() < 0.5:
            self._audit_snapshots()

    def _caches(self):
        """Reads everything past the kernel's cache, with damage to the disk cache before or in between."""
        host = self._cache_source.choice(self._mounted)
        for _ in range(self._cache_source.choice([1, 2])):
            if self._cache_source.random() < 0.7:
                self._add("damage_cache", host=host, seed=self._cache_source.randrange(10**6))
            self._drawer.steps.append(call(f"{host}0", "drop_caches"))
            self._add("audit", host=host)

    def _audit_snapshots(self):
        how = self._snapshot_source.choice([None, "kill", "kill", "upgrade"]) if self._has("workers") else None
        self._add("audit_snapshots", host=self._snapshot_source.choice(self._mounted), how=how)

    def _limit(self):
        """Limits that change no result. Only jobs fill a volume, because ext4 counts space differently."""
        if self._has("quotas"):
            self._add("limit", bytes="1GiB", inodes=100_000)
        if self._has("rates"):
            scale = self._drawer.style.scale
            rates = {
                "write_rate": f"{max(200_000, scale)}B/s",
                "read_rate": f"{max(4_000_000, 8 * scale)}B/s",
                "request_rate": "300/s",
                "change_rate": "30/s",
            }
            self._add("limit", **dict(self._random.sample(sorted(rates.items()), self._random.randint(1, 4))))

    def _begin(self):
        self._limit()
        # Files that were opened while a host was alone differ from later ones.
        for host in self._hosts[: self._random.randint(1, len(self._hosts)) if self._has("remounts") else None]:
            self._mount(host)
        style = self._drawer.style
        for name in style.directories:
            parent = self._random.choice(["", "", "/" + style.directories[0]]) if name != style.directories[0] else ""
            self._drawer.emit(call(self._process(), "mkdir", path=f"{parent}/{name}", mode=0o777, umask=0))
        if self._has("anchors"):
            for process in self._processes():
                self._drawer.emit(*self._drawer.draw_chdir(process))
        for _ in style.names[:3]:
            self._drawer.emit(self._drawer.put(self._process(), path=self._drawer.path(new=1)))

    def _end(self):
        endings = [name for name in _ENDINGS if self._has(name)]
        if endings:
            getattr(self, "_" + self._random.choice(endings))()
            return
        self._inspect_processes()
        for host in self._mounted:
            self._add("audit", host=host)
        if self._has("sizes"):
            self._add("audit_blocks", host=self._random.choice(self._mounted))
        if self._random.random() < 0.3:
            # What only the caches had would be missing now.
            for host in list(self._mounted):
                self._unmount(host)
            self._mount("a")
            self._add("audit", host="a")

    def _mount(self, host):
        self._mounted.append(host)
        arguments = {"options": self._options} if self._options else {}
        layouts = [who for name, who in (("containers", "callers"), ("sidecars", "mount")) if self._has(name)]
        if layouts and self._random.random() < 0.8:
            arguments["contained"] = self._random.choice(layouts)
        if self._has("caches"):
            arguments["cached"] = True
        self._add("mount", host=host, **arguments)

    def _unmount(self, host):
        self._mounted.remove(host)
        self._reference.end_host(host)
        self._add("unmount", host=host)

    def _calls(self, host=None):
        for step in self._drawer.draw(self._kind(), self._process(host)):
            self._drawer.emit(step)

    def _lane(self, host, count):
        """Removes `count` draws of one host from the program, with the calls that they need, and returns them."""
        start = len(self._drawer.steps)
        # A host buffers most in a directory that it has made.
        own = f"/own{start}" if self._random.random() < 0.7 else None
        if own:
            self._drawer.emit(call(self._process(host), "mkdir", path=own, mode=0o777, umask=0))
        for number in range(count):
            if own and self._random.random() < 0.6:
                self._drawer.emit(self._drawer.put(self._process(host), path=f"{own}/{number % 4}"))
                continue
            kind = self._kind() if self._random.random() < 0.6 else self._kind(("put", "publish", "create", "close"))
            for step in self._drawer.draw(kind, self._process(host)):
                self._drawer.emit(step)
        lane = self._drawer.steps[start:]
        del self._drawer.steps[start:]
        return lane

    def _echoes(self):
        """Repeats an earlier read, which a cache may answer, or an earlier call on another host."""
        earlier = [step for step in self._drawer.steps if step.process and step.host in self._mounted]
        reads = [step for step in earlier if step.name in _READS]
        if reads and self._random.random() < 0.7:
            self._drawer.emit(self._random.choice(reads[-12:]))
        elif earlier:
            self._drawer.emit(replace(self._random.choice(earlier[-12:]), process=self._process()))

    def _loops(self):
        """Repeats the latest calls, since a mount takes leases for what it sees repeated."""
        calls = [step for step in self._drawer.steps[-self._random.randint(2, 5) :] if step.process]
        if self._drawer.style.scale < 100_000:
            for step in calls * self._random.choice([3, 12]):
                self._drawer.emit(step)

    def _inspect_processes(self):
        """Comes before an audit, whose lookups would refresh what the processes hold."""
        for process in self._processes():
            if self._has("anchors"):
                self._drawer.emit(call(process, "getcwd"))
            self._drawer.emit(call(process, "describe_descriptors"))

    def _audits(self):
        if self._random.random() < 0.5:
            self._inspect_processes()
        self._add("audit", host=self._random.choice(self._mounted))

    def _remounts(self):
        host = self._random.choice(self._hosts)
        if host not in self._mounted:
            self._mount(host)
            return
        self._unmount(host)
        if not self._mounted or self._random.random() < 0.3:
            self._mount(host)

    def _pauses(self):
        seconds = self._random.choice(_PAUSES)
        if self._paused + seconds > _PAUSE_SECONDS_MAX:
            return
        self._paused += seconds
        # What one host cached before its leases ended must not outlive another host's changes.
        reads = [step for step in self._drawer.steps if step.name in _READS and step.host in self._mounted][-12:]
        reader, changer = self._rivals(2)
        for step in reads + self._drawer.draw_inspect(reader):
            self._drawer.emit(step)
        self._add("pause", seconds=seconds)
        for _ in range(self._random.randrange(12)):
            self._calls(changer[0])
        # A new name leads to the cached inode on another path through the kernel.
        for _ in range(self._random.randrange(4)):
            self._drawer.emit(*self._drawer.draw_new_name(changer))
        # A reader gets no lease on what has changed in the last second.
        if self._random.random() < 0.6:
            self._add("pause", seconds=_PAUSES[1])
        for step in self._drawer.draw_inspect(reader) + reads:
            self._drawer.emit(step)

    def _evictions(self):
        self._drawer.steps.append(call(self._process(), "drop_caches"))

    def _during(self, name, calls, **arguments):
        for step in calls:
            self._drawer.apply(step)
        self._add(name, calls, **arguments)

    def _workers(self):
        host = self._random.choice(self._mounted)
        calls = self._drawer.draw(self._kind(), self._process(host))[:1]
        self._during("replace_worker", calls, host=host, how=self._random.choice(["kill", "kill", "upgrade"]))

    def _stalls(self):
        process, role = self._process(), self._random.choice(["metadata", "storage", "storage"])
        if role == "storage" and self._has("direct"):
            self._add("stall", [call(process, "submit", **self._drawer.transfers())], role=role, seconds=0)
        else:
            self._during(
                "stall",
                self._drawer.draw(self._kind(), process)[:1],
                role=role,
                seconds=self._random.choice([0.1, 1.2]),
            )

    def _rivals(self, count):
        """Distinct processes, on distinct hosts as far as possible."""
        hosts = self._random.sample(self._mounted, len(self._mounted))
        return [f"{hosts[number % len(hosts)]}{number // len(hosts)}" for number in range(count)]

    def _races(self):
        def on_descriptor(process):
            for _ in range(8):
                calls = self._drawer.draw(self._kind(_RACING_ON_DESCRIPTORS), process)
                if "fd" in calls[0].arguments:
                    return [
                        replace(calls[0], arguments={k: v for k, v in calls[0].arguments.items() if k != "then_stat"})
                    ]
            return []

        has_paths = any(kind in self._weights for kind in _RACING_ON_PATHS if kind != "stat")
        if has_paths and self._random.random() < 0.5:
            lanes = [self._drawer.draw(self._kind(_RACING_ON_PATHS), process) for process in self._rivals(2)]
            moves = any(step.name in ("rename", "rmdir") for lane in lanes for step in lane)
            lanes = [[self._drawer.with_one_lookup(step, moves) for step in lane] for lane in lanes]
        else:
            shape = self._random.choice([(1, 1), (1, 1), (2, 1), (2, 2), (1, 1, 1)])
            rivals = zip(self._rivals(len(shape)), shape, strict=True)
            lanes = [[step for _ in range(count) for step in on_descriptor(process)] for process, count in rivals]
        for step in (step for lane in lanes for step in lane):
            self._drawer.apply(step)
        self._add("race", *lanes, offsets_us=[self._random.choice([0, 0, 100, 300, 1000]) for _ in lanes])

    def _relays(self):
        self._drawer.relay(*self._rivals(2), by_handle=self._has("handles") and self._random.random() < 0.7)

    def _records(self):
        self._drawer.steps += JobDrawer(self._random, self._features, self._mounted).records()

    def _sections(self):
        self._drawer.steps.append(JobDrawer(self._random, self._features, self._mounted).sections())

    def _successors(self):
        if len(self._mounted) > 1:
            self._drawer.steps.append(SuccessorDrawer(self._random, self._mounted).successors(self._silence()))

    def _interruptions(self):
        ways = [how for how in ("freeze", "cut") if self._has(how + "s")]
        self._drawer.steps.append(InterruptionDrawer(self._random, self._mounted).interruption(ways))

    def _waits(self):
        wanted, release = self._drawer.contend(*self._rivals(2))
        self._drawer.apply(release)
        self._drawer.apply(wanted)
        self._add("hand_over", [wanted], [release])

    def _watches(self):
        changer, *watchers = self._rivals(self._random.choice([2, 3, 4]))
        paths = ["/" + name for name in self._drawer.style.names[:2]]
        changes = []
        for path in (self._random.choice(paths) for _ in range(self._random.randint(1, 4))):
            other = self._random.choice(paths)
            choices = [
                self._drawer.draw_publish(changer, path),
                self._drawer.draw_publish(changer, path),
                [self._drawer.put(changer, path=path)],
                [call(changer, "unlink", path=path)],
                [call(changer, "rename", path=path, new=other, flags=self._random.choice(["", "EXCHANGE"]))],
            ]
            changes += [
                step.with_arguments(size=100) if step.name == "put" else step for step in self._random.choice(choices)
            ]

        def read(process):
            path = self._random.choice(paths)
            return self._random.choice(
                [
                    call(process, "probe", path=path, flags="RDONLY|NOFOLLOW"),
                    call(process, "stat", path=path),
                    call(process, "readlink", path=path),
                    call(process, "listxattr", path=path),
                ]
            )

        rounds = self._random.choice([1, 3] if self._has("rates") else [5, 30])
        for step in changes * rounds:
            self._drawer.apply(step)
        self._add("watch", changes, *([read(process), read(process)] for process in watchers), rounds=rounds)

    def _storms(self):
        lanes = []
        for process in self._rivals(self._random.choice([2, 3])):
            self._drawer.emit(call(process, "open", fd=8, path=f"/storm-{process}", flags="WRONLY|CREAT"))
            lanes.append([call(process, "write", fd=8, size=10, tag=0, offset=0, then_stat=True)])
            self._drawer.apply(*lanes[-1])
        self._add("storm", *lanes, seconds=0.3)
        for lane in lanes:
            self._drawer.emit(call(lane[0].process, "close", fd=8))

    def _delay(self):
        return self._random.choice([0, 0.005, 0.03, 0.1, 0.3, 1.2])

    def _silence(self):
        return self._random.choice([how for how in ("freeze", "cut") if self._has(how + "s")] or ["freeze"])

    def _freezes(self):
        if len(self._mounted) < 2:
            return
        victim, reader = self._rivals(2)
        calls = self._lane(victim[0], self._random.randint(1, 12))
        name = self._random.choice(["get", "stat", "listdir", "audit", "audit", "audit"])
        reads = [call(reader, name, path=None if name == "audit" else self._drawer.path(lambda _: True))]
        also = "".join(host for host in self._mounted if host != victim[0] and self._random.random() < 0.2)
        seconds = self._random.choice([2, 10.5, 13] if reader[0] in also else [2, 10.5, 30, 30])
        outage = {"delay": self._delay(), "seconds": seconds, "how": self._silence(), "also": also}
        self._add("freeze", calls, reads, host=victim[0], **outage)

    def _crashes(self):
        host = self._random.choice(self._mounted)
        calls = self._lane(host, self._random.randint(1, 15))
        self._add("crash", calls, host=host, delay=self._delay(), fence=self._random.random() < 0.93)

    def _kills(self):
        rivals = self._rivals(self._random.choice([2, 3, 4]))
        if self._random.random() < 0.6:
            # A large file keeps many requests in flight.
            self._drawer.style = replace(self._drawer.style, scale=2_500_000)
            self._share_one_file(rivals)
        lanes = [
            [
                step
                for _ in range(self._random.randint(1, 2))
                for step in self._drawer.draw(self._kind(_REPEATABLE), process)
            ]
            for process in rivals
        ]
        # Repeated writes at the file position would fill the disk.
        lanes = [[step for step in lane if not self._grows(step)] for lane in lanes]
        self._add("kill", *lanes, host=rivals[0][0], delay=self._random.choice([0.1, 0.7, 1.5, 2]))

    def _share_one_file(self, processes):
        path, size = self._drawer.path(), 3 * self._drawer.style.scale
        self._weights = dict.fromkeys(_REPEATABLE, 1) | {"write": 12, "store": 12}
        for process in processes:
            self._drawer.emit(call(process, "exit"))
            self._drawer.emit(call(process, "open", fd=0, path=path, flags="RDWR|CREAT"))
            self._drawer.emit(call(process, "truncate", fd=0, size=size))
            self._drawer.emit(call(process, "mmap", view=0, fd=0, size=size, writable=True))

    def _grows(self, step):
        _, flags = self._reference.slots(step.process)["fds"].get(step.get("fd"), (None, 0))
        return step.name == "write" and (step.get("offset") is None or flags & os.O_APPEND)

    def _takeovers(self):
        if len(self._mounted) < 2:
            return
        victim, successor = self._rivals(2)
        calls = self._lane(victim[0], self._random.randint(1, 12))
        writes = [self._drawer.put(successor, path=self._drawer.path()).with_arguments(sync=True) for _ in range(2)]
        self._add("take_over", calls, writes, host=victim[0], delay=self._delay(), how=self._silence())
