"""Draws jobs, and the outage that they run through."""

from draw import SIGNALS
from jobs import DIRECTORY_LOCKS, KERNEL_LOCKS, NAME_LOCKS, TOP
from program import call, event

# What one job writes at most, so that reading it all again stays cheap.
_BYTES_PER_SECOND = 1_000_000
# The lowest write rate that a volume can have.
_RATE_MIN = 64 << 10
# In seconds. The leader fences after 10.
_OUTAGES = (2, 12, 12, 12, 12, 13, 15)
# The sizes of one program's records.
_SIZES = ((30, 100), (100, 1000), (1000, 5000), (30, 1000, 70_000))


class JobDrawer:
    def __init__(self, random, features, hosts):
        self._random, self._features = random, features
        self._hosts = random.sample(hosts, len(hosts))
        # Processes 5 and 6 make no other calls.
        self._processes = [f"{host}5" for host in self._hosts]
        if len(hosts) == 1 or self._chance(0.25):
            self._processes.append(f"{random.choice(hosts)}6")

    def _chance(self, probability):
        return self._random.random() < probability

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _flag(self, probability):
        return self._chance(probability) or None

    def _some(self, choices, least=0):
        return self._random.sample(choices, self._random.randint(least, len(choices)))

    def _signal(self):
        return self._pick(*SIGNALS) if "signals" in self._features else None

    def _plan(self, may_be_alone):
        plan = {"delay": round(self._random.uniform(1, 3), 2)}
        ways = [how for how in ("freeze", "cut") if how + "s" in self._features]
        if not ways:
            return plan
        count = self._pick(1, 1, 1, 1, 2, len(self._hosts))
        plan |= {"silent": "".join(self._hosts[:count]), "how": self._pick(*ways), "seconds": self._pick(*_OUTAGES)}
        if count > 1:
            plan["lag"] = self._pick(0, 0.3, 1.5)
        if may_be_alone and count < len(self._hosts) and self._chance(0.7):
            plan["alone"] = True
        if self._chance(0.5 if may_be_alone else 0.15):
            plan["idle"] = self._pick(0, 0.02, 0.2)
        return plan

    def records(self):
        """Returns the steps. The hosts contend either for what all of them write, or by reading each other's files."""
        shares = self._chance(0.5)
        kinds = [(self._pick("append", "append", "create" if shares else "write"), shares)]
        further = self._random.sample(["append", "write", "create", "tmpfile", "unlinked"], self._pick(0, 0, 1, 2))
        kinds += [(how, False) for how in further]
        # Only busy jobs reach a limit.
        is_limited = "quotas" in self._features or "rates" in self._features
        sizes = self._pick(*_SIZES[2 if is_limited else 0 :])
        lanes = [[self._record(process, *kind, sizes) for kind in kinds] for process in self._processes]
        named = [step for lane in lanes for step in lane if step.get("how") in ("append", "write", "create")]
        curiosity = self._pick(0, 0, 0.5) if shares else 0.9
        gap = self._pick(0.001, 0.001, 0.005, 0.001 if is_limited else 0.2)
        bytes_per_second = 0
        for lane in lanes:
            process, size = lane[0].process, sum(step.get("size") for step in lane)
            # Each file costs the final check several requests.
            seconds = max(gap, size / _BYTES_PER_SECOND, *(0.01 for step in lane if step.get("how") == "create"))
            bytes_per_second += size / seconds
            lane += [self._look(process, step) for step in named if step.process != process and self._chance(curiosity)]
            lane.append(call(process, "rest", seconds=seconds))
        plan, limits = self._plan(may_be_alone=not shares), []
        if "quotas" in self._features:
            plan["room"] = int(bytes_per_second * self._pick(0.1, 0.5)) + 1
        if "rates" in self._features:
            rate = max(_RATE_MIN, int(bytes_per_second * self._pick(0.02, 0.1)))
            limits.append(event("limit", write_rate=f"{rate}B/s"))
            # A new rate takes up to 4 s to apply.
            plan["delay"] += 3
        return [*limits, event("records", *lanes, **plan)]

    def _record(self, process, how, is_shared, sizes):
        return call(
            process,
            "record",
            writer=process,
            path=f"{TOP}/{'all' if is_shared else process}/{how}",
            how=how,
            size=self._pick(*sizes),
            keep=self._flag({"create": 0, "tmpfile": 1, "unlinked": 1}.get(how, 0.7)),
            pieces=self._pick(None, None, None, 7, 500),
            sync=self._flag(0.1),
            ring=self._flag(0.6 if "rings" in self._features else 0),
            signal=self._signal(),
        )

    def _look(self, process, written):
        if written.get("how") == "create":
            return call(process, "stat", path=written.get("path"))
        return call(process, "follow", path=written.get("path"), keep=self._flag(0.5), signal=self._signal())

    def sections(self):
        lock = self._pick(*KERNEL_LOCKS, *DIRECTORY_LOCKS, *NAME_LOCKS)
        kinds = ["append", "append", "append", "overwrite", "rewrite", "replace", "names"]
        # Only a lock that the mount knows of refreshes a mapping.
        kinds += ["mapped"] if lock in KERNEL_LOCKS else []
        cells = [f"{self._pick(*kinds)}-{number}" for number in range(self._random.randint(2, 4))]
        # A cell with one writer stays in that host's buffers, and a replay of it conflicts with nothing.
        has_owners, lanes = self._chance(0.6), []
        for number, process in enumerate(self._processes):
            writable = cells[number :: len(self._processes)] if has_owners else cells
            lane = [self._section(process, lock, cells, writable) for _ in range(self._pick(1, 1, 2))]
            lanes.append([*lane, call(process, "rest", seconds=self._pick(0.03, 0.1, 0.4, 1.3))])
        return event("sections", *lanes, **self._plan(may_be_alone=True))

    def _section(self, process, lock, cells, writable):
        writes = self._some(writable, min(1, len(writable)))
        return call(
            process,
            "section",
            writer=process,
            lock=lock,
            reads=[cell for cell in cells if self._chance(0.4 if cell in writes else 0.8)],
            writes=writes,
            synced=[cell for cell in writes if self._chance(0.2)] or None,
            keep=self._flag(0.3),
            wait=self._flag(0 if lock in NAME_LOCKS else 0.5),
            signal=self._signal(),
        )
