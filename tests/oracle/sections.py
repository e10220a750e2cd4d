"""Jobs that read and change shared cells in critical sections of one lock.

If no call failed, each section has seen exactly what those before it wrote, and so does each host in the end. All hosts
share a clock, so the order is known: that in which the sections got the lock.

A silent host may lose its lock, and must then get an error. The other hosts still lose nothing, and a write that one of
them did not find under the lock never appears later.
"""

import math
import os
from collections import defaultdict

import jobs
import rules
from jobs import Section, cell_kind, cell_path
from outages import expect_working, has_kept_everything
from program import call
from reference import auditor
from results import Errno, Finding, findings_of
from shifts import Plan, Shift, Task


def run(lockstep, lanes, **plan):
    shift = Shift(lockstep, lanes, Plan(**plan))
    cells = sorted({cell for step in shift.steps for cell in (*step.get("reads", ()), *step.get("writes", ()))})
    if not cells:
        return
    _prepare(lockstep, shift.steps[0].process, cells)
    with findings_of(f"sections {shift.circumstances}"):
        shift.run()
        losers = _losers(lockstep, shift)
        history = [task for task in shift.tasks if isinstance(task.result, Section)]
        if not history:
            raise Finding("nobody gets the lock", str(shift.steps[0]))
        history.sort(key=lambda task: task.result.entered)
        history += [_last_look(lockstep, host, cells) for host in lockstep.hosts if host not in losers]
        if losers:
            _check_survivors(history, losers)
        else:
            _check_serial(history)


def _prepare(lockstep, process, cells):
    for directory in (jobs.TOP, os.path.dirname(jobs.TOKEN), cell_path("")):
        lockstep.call(call(process, "mkdir", path=directory))
    lockstep.call(call(process, "put", path=jobs.TOKEN, size=0, tag=0))
    for cell in cells:
        if cell_kind(cell) == "names":
            lockstep.call(call(process, "mkdir", path=cell_path(cell)))
        else:
            lockstep.call(call(process, "put", path=cell_path(cell), size=0, tag=0))
        if cell_kind(cell) == "mapped":
            lockstep.call(call(process, "truncate", path=cell_path(cell), size=jobs.MAPPED_BYTES))
    lockstep.sync()


def _losers(lockstep, shift):
    """The hosts that were told of a loss. Raises a Finding if nothing can have replaced one of them."""
    at_risk = shift.silent if rules.a_replaced_mount_stays_out(shift.plan.seconds, shift.live) else []
    losers = {host for host in at_risk if not has_kept_everything(lockstep, host)}
    for host in lockstep.hosts:
        if host not in at_risk:
            expect_working(lockstep, host)
            lockstep.volume.mounts[host].sync()
    for step, error in shift.errors():
        if step.host not in at_risk:
            raise Finding(f"{step.name} gives {error}", str(step))
        losers.add(step.host)
    return losers


def _last_look(lockstep, host, cells):
    seen = {cell: lockstep.agents.call(call(auditor(host), "read_cell", cell=cell)) for cell in cells}
    lockstep.agents.call(call(auditor(host), "end_job"))
    for cell, labels in seen.items():
        if isinstance(labels, Errno):
            raise Finding(f"reading a cell gives {labels}", f"{cell} on host {host}")
    return Task(call(auditor(host), "section", writes=()), Section(f"in the end, host {host}", math.inf, seen, None))


def _check_serial(history):
    written = defaultdict(list)
    for step, section in history:
        for cell, seen in section.seen.items():
            expected = sorted(written[cell]) if cell_kind(cell) == "names" else written[cell]
            if seen != expected:
                missed, extra = sorted(set(expected) - set(seen)), sorted(set(seen) - set(expected))
                detail = f"{section.label} read {cell} without {missed[:3]} and with {extra[:3]!a:.100}"
                raise Finding("no call failed, but a holder did not see what the earlier ones left", detail)
        for cell in step.get("writes"):
            written[cell].append(section.label)


def _check_survivors(history, losers):
    attempted, present, absent = defaultdict(set), defaultdict(set), defaultdict(set)
    for step, section in history:
        survives = step.host not in losers
        for cell, labels in section.seen.items() if survives else ():
            seen = set(labels)
            if gone := present[cell] - seen:
                raise Finding("a write vanishes that a live host made or saw", f"{section.label}: {min(gone)} in {cell}")
            if late := absent[cell] & seen:
                raise Finding("a write appears after the next holder's read", f"{section.label}: {min(late)} in {cell}")
            present[cell], absent[cell] = seen, attempted[cell] - seen
        for cell in step.get("writes"):
            attempted[cell].add(section.label)
            if survives:
                present[cell].add(section.label)
            elif cell_kind(cell) == "rewrite":
                # A crash between the truncation and the write empties the file on ext4 too.
                present[cell].clear()
