"""Decides whether a tree is one that the crash or pause of a host with several threads may leave (P2).

The rule and the search are those of the simulator, which `tests/simulation/world/jobs/crash/verdict.rs` describes.
"""

import itertools
import math
from dataclasses import dataclass
from typing import NamedTuple

from results import Finding

# Threads write whole cells. A cell is less than a block, so that writes begin and end within blocks.
CELL_BYTES = 512
_HOLE = hash(bytes(CELL_BYTES))
_CHANGES = ("create", "truncate", "set time", "change")
_ALTERS_CONTENT = ("create", "truncate", "write")
_CONTENT_AHEAD = "a file's content is ahead of its attributes"
_TIME_LOST = "a time that a program has set is lost"


def cells_of(data):
    return tuple(hash(data[at : at + CELL_BYTES]) for at in range(0, len(data), CELL_BYTES))


class Look(NamedTuple):
    """All that is compared of a file, except its content and its time."""

    names: frozenset
    mode: int
    owner: tuple
    # Includes the ACL.
    xattrs: dict
    target: str | None


class Found(NamedTuple):
    look: Look
    cells: tuple
    mtime: int


@dataclass
class Step:
    """One call on one file, and the state that it leaves on ext4. A rename over another file is a step of both."""

    # One of `_CHANGES`, "write", "close" or "fsync". "old" stands for all that was durable before the threads began.
    kind: str
    call: object
    look: Look
    cells: tuple
    began: float = -math.inf
    # Infinite if it has not returned, or has failed.
    ended: float = -math.inf
    # The time that it has given the file on the mount, if it gives one and the thread has learned it.
    mtime: int | None = None

    def __str__(self):
        return f"{self.call or self.kind}{'' if self.ended < math.inf else ' (in flight)'}"


class _Fit(NamedTuple):
    """A way to explain what was found of a file, in numbers of its first steps."""

    # The changes among these show, and no others.
    changes: int
    # The writes among these show whole.
    writes: int
    # No later write shows even in part.
    parts: int


def judge(files, is_complete, is_over):
    """`files` has the steps of each file, and what was found of it or None. With `is_complete`, no step may be missing.

    With `is_over`, the mount has returned or is fenced.
    """
    faults = {}
    files = [_File(steps, found, faults, is_over) for steps, found in files]
    # The changes, and the closes, that ended before these steps began must show.
    floor = Step("fsync", "a sync", None, (), math.inf if is_complete else -math.inf)
    syncs = [step for file in files for step in file.steps if step.kind == "fsync" and step.ended < math.inf]
    demands, before = (_latest([floor, *syncs]), floor), None
    while demands != before:
        before = demands
        for file in files:
            demands = file.settle(*demands)
    _check_replacements(files, faults)
    if faults:
        raise Finding(min(faults), "".join(f"\n- {kind}: {example}" for kind, example in sorted(faults.items())))


def _latest(steps):
    return max(steps, key=lambda step: step.began)


def _check_replacements(files, faults):
    """A rename over another file shows in both files or in neither."""
    shown = {id(step.call) for file in files if file.fits for step in file.steps[: file.fits[0].changes]}
    for file in (file for file in files if file.fits):
        for step in file.steps[file.fits[-1].changes :]:
            if step.kind == "change" and id(step.call) in shown:
                faults.setdefault("half of a rename shows", f"{step}, of {file}")


def _is_mixture(cells, versions):
    """Whether the size lies between those of the versions, and each cell is as in one of them."""
    if not min(map(len, versions)) <= len(cells) <= max(map(len, versions)):
        return False
    padded = (version + (_HOLE,) * (len(cells) - len(version)) for version in set(versions))
    return all(cell in known for cell, *known in zip(cells, *padded, strict=False))


class _File:
    def __init__(self, steps, found, faults, is_over):
        self.steps, self._found, self._faults, self._is_over = steps, found, faults, is_over
        # The steps that alter its content or end a version of it, with their positions.
        self._marks = [(at, step) for at, step in enumerate(steps) if step.kind in (*_ALTERS_CONTENT, "close")]
        closed = max((at for at, step in self._marks if step.kind == "close" and step.ended < math.inf), default=-1)
        self._is_open = any(at > closed and step.kind != "close" for at, step in self._marks)
        # From the earliest to the latest.
        self.fits = self._in_own_order(self._timely(self._matching())) if found else self._absent()

    def __str__(self):
        found = self._found and (self._found.look, f"{len(self._found.cells)} cells", f"mtime {self._found.mtime}")
        steps = ", ".join(f"{step}{f' at {step.mtime}' if step.mtime else ''}" for step in self.steps)
        return f"found {found} after {steps}"

    def _report(self, kind, example=""):
        self._faults.setdefault(kind, f"{example}{self}")
        return []

    def _counts(self, suits):
        return [count for count, step in enumerate(self.steps, 1) if suits(step)]

    def _absent(self):
        counts = [0] * (self.steps[0].kind != "old") + self._counts(lambda step: not step.look.names)
        return [_Fit(count, count, count) for count in counts] or self._report("a synced file is lost")

    def _is_whole(self, count):
        """Whether the content after `count` steps is that of a close."""
        earlier = [step.kind for at, step in self._marks if at < count] or ["close"]
        return "close" in (earlier[-1], next((step.kind for at, step in self._marks if at >= count), None))

    def _matching(self):
        looks, cells = self._counts(lambda step: step.look == self._found.look), self._found.cells
        if not looks:
            return self._report("a file has names or attributes that it never had together")
        whole = list(filter(self._is_whole, self._counts(lambda step: step.cells == cells)))
        if self._is_open:
            versions, counts = [step.cells for step in self.steps], range(1, len(self.steps) + 1)
            if not _is_mixture(cells, versions):
                return self._report("an open file has bytes that it never had")
            writes = next(count for count in reversed(counts) if _is_mixture(cells, versions[count - 1 :]))
            parts = next(count for count in counts if _is_mixture(cells, versions[:count]))
            # A truncation shows in the content exactly if it shows as a change.
            between = {count: self.steps[writes:count] + self.steps[count:parts] for count in looks}
            counts = [count for count in looks if all(step.kind != "truncate" for step in between[count])]
            fits = [_Fit(count, writes, parts) for count in counts]
        elif whole:
            fits = [_Fit(count, count, count) for count in whole if count in looks]
        else:
            return self._report(f"a closed file is {'neither old nor new' if cells else 'empty'}")
        is_ahead = whole and whole[0] > looks[-1]
        return fits or self._report(_CONTENT_AHEAD if is_ahead else "a file's attributes are ahead of its content")

    def _timely(self, fits):
        """After a wrong time it keeps all fits, so that the order is checked too."""
        timely = [fit for fit in fits if not self._time_fault(fit)]
        if fits and not timely:
            self._report(self._time_fault(fits[0]))
        return timely or fits

    def _time_fault(self, fit):
        mtime = self._found.mtime
        timed = [(at, step) for at, step in enumerate(self.steps) if step.kind in (*_ALTERS_CONTENT, "set time", "old")]
        shown = [(at, step) for at, step in timed if at < (fit.parts if step.kind == "write" else fit.changes)]
        if mtime is None or not shown or shown[-1][1].mtime == mtime:
            return None
        last, step = shown[-1]
        if step.kind == "set time":
            # An open file that is new or emptied may get its attributes first. Its bytes then move the time.
            recent = itertools.takewhile(lambda step: step.kind not in ("close", "fsync"), reversed(self.steps[:last]))
            is_new = any(earlier.kind in _ALTERS_CONTENT and not earlier.cells for earlier in recent)
            has_moved = all(other.mtime != mtime for other in self.steps)
            return None if self._is_open and is_new and self._found.cells and has_moved else _TIME_LOST
        if step.kind in ("old", "create") and step.mtime is not None:
            return "a file has its old bytes and another time"
        if any(later.kind == "set time" and later.mtime == mtime for later in self.steps[last:]):
            return "a time that a program has set is ahead of its writes"
        # A size commit that leaves before the newest write is stored carries that write's time less 1 ns.
        if any(earlier.mtime == mtime for earlier in self.steps[:last]) or mtime < (step.mtime or 0) - 1:
            if step.ended == math.inf:
                # A write without a lease lands before its time is committed, and no reader of that file fences its host.
                return "a write in flight has left new bytes and an old time" if self._is_over else None
            return f"{'an open' if self._is_open else 'a closed'} file has new bytes and an old time"
        return None

    def _reach(self, parts):
        """What follows if the writes among the first `parts` steps show.

        All that precedes the returned write must show, and so must the changes among the returned number of steps.
        """
        writes = [at for at, step in enumerate(self.steps[:parts]) if step.kind == "write"]
        if not writes:
            return None, 0
        close, following = next(((at, step) for at, step in self._marks if at > writes[-1]), (0, None))
        if following and following.kind == "close" and following.ended < math.inf:
            return self.steps[writes[-1]], close
        start = max((at for at in range(writes[-1]) if self.steps[at].kind in ("close", "fsync")), default=0)
        return self.steps[next(at for at in writes if at >= start)], writes[-1]

    def _in_own_order(self, fits):
        """Drops the fits in which a write is ahead of a change of the same file."""

        def lack(fit):
            due = self.steps[fit.changes : self._reach(fit.parts)[1]]
            return next((step for step in due if step.kind in _CHANGES), None)

        if fits and (step := lack(fits[-1])):
            return self._report(_TIME_LOST if step.kind == "set time" else _CONTENT_AHEAD, f"{step} is missing; ")
        return [fit for fit in fits if not lack(fit)]

    def _lack(self, fit, changes, closes):
        """A demanded step that a fit lacks, and the step that demands it."""
        for step in self.steps[fit.changes :]:
            if step.kind in _CHANGES and step.ended < changes.began:
                return step, changes
        missing = next((at for at, step in self._marks if at >= fit.writes and step.kind != "close"), len(self.steps))
        for step in self.steps[missing:]:
            if step.kind == "close" and step.ended < closes.began:
                return step, closes
            if step.kind == "fsync" and step.ended < math.inf:
                return step, step
        return None

    def settle(self, changes, closes):
        """Drops the fits that lack a demanded step. Returns the demands, raised by what shows in the earliest fit."""
        if self.fits and (lack := self._lack(self.fits[-1], changes, closes)):
            step, by = lack
            ahead = "a write" if by.kind == "write" else "a change"
            behind = "a file that was closed before" if step.kind == "close" else "an earlier change"
            kind = "a synced step is lost" if by.kind == "fsync" else f"{ahead} is ahead of {behind}"
            self._report(_TIME_LOST if step.kind == "set time" else kind, f"{by} shows, but not {step}; ")
        self.fits = [fit for fit in self.fits if not self._lack(fit, changes, closes)]
        if not self.fits:
            return changes, closes
        shown = [step for step in self.steps[: self.fits[0].changes] if step.kind in _CHANGES]
        shown += filter(None, [self._reach(self.fits[0].parts)[0]])
        return _latest([changes, *shown]), _latest([closes, *shown])
