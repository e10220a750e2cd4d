"""Jobs that add records to files and directories, and read those of others, without a lock.

No job overwrites or removes anything, and those that share a file or directory have done so before an outage. So no
host replaces another:

* No call fails, except at a size limit or if a fence meets it, and each mount works afterwards.
* Each accepted record is there once, whole, and after the earlier ones of its writer.
* A reader has seen only bytes that stay where it saw them.
"""

import os
from collections import Counter

import content
import rules
from jobs import TOP
from outages import expect_working
from program import call
from reference import auditor
from results import Errno, Finding, findings_of
from shifts import Plan, Shift


def run(lockstep, lanes, room=None, **plan):
    """With `room`, the volume's limit is about that many bytes above what it holds."""
    shift = Shift(lockstep, lanes, Plan(**plan))
    if not shift.steps:
        return
    _prepare(lockstep, shift.steps)
    if any(rules.cached_writes_are_refused_at_close(mount.options) for mount in lockstep.volume.mounts.values()):
        room = None
    if room:
        lockstep.sync()
        lockstep.volume.limit(bytes=f"{_bytes_in_use(lockstep) + room}B")
    refusals = ("EDQUOT",) if room else ()
    with findings_of(f"records {shift.circumstances}{' at a size limit' if room else ''}"):
        shift.run()
        for host in lockstep.hosts:
            expect_working(lockstep, host, refusals)
        _check_errors(shift, refusals)
        for path in sorted({step.get("path") for step in shift.steps if step.name == "record"}):
            _check_path(lockstep, shift, path)


def _prepare(lockstep, steps):
    """A writer makes each directory and file, since a host buffers most in what it has made."""
    made = set()
    for step in sorted((step for step in steps if step.get("path")), key=lambda step: step.name != "record"):
        path = step.get("path")
        calls = [call(step.process, "mkdir", path=directory) for directory in (TOP, os.path.dirname(path))]
        if step.get("how") == "create" or step.name == "stat":
            calls.append(call(step.process, "mkdir", path=path))
        elif step.get("how") not in ("tmpfile", "unlinked"):
            calls.append(call(step.process, "put", path=path, size=0, tag=0))
        for needed in (needed for needed in calls if needed.get("path") not in made):
            lockstep.call(needed)
            made.add(needed.get("path"))


def _bytes_in_use(lockstep):
    files = [node["stat"] for node in lockstep.reference.query(auditor("a"), "audit").values()]
    files += [file for host in lockstep.hosts for file, _ in lockstep.open_files(host)]
    return sum({file.inode: file.blocks * 512 for file in files}.values())


def _check_errors(shift, refusals):
    failures = [(step, error) for step, error in shift.errors() if error not in refusals]
    for step, error in failures:
        errors = [error for other, error in failures if other.process == step.process]
        was_silent = step.host in shift.silent and step.name == "record"
        if not (was_silent and rules.a_fence_may_fail_the_call_in_flight(errors, shift.plan.seconds, shift.live)):
            raise Finding(f"{step.get('how', step.name)} gives {error}", f"{len(errors)} times, first {step}")


def _check_path(lockstep, shift, path):
    tasks = [task for task in shift.tasks if task.step.get("path") == path]
    writes = [task for task in tasks if task.step.name == "record"]
    first = writes[0].step
    has_failures = any(step.get("path") == path for step, _ in shift.errors())
    if first.get("how") in ("tmpfile", "unlinked"):
        views = [shift.nameless.get(path, b"")]
    else:
        views = [lockstep.agents.call(call(auditor(host), "collect", path=path)) for host in lockstep.hosts]
    for data in views:
        if isinstance(data, Errno):
            raise Finding(f"reading them gives {data}", path)
        if data != views[0]:
            raise Finding("the hosts disagree", f"{path} has {len(data)} bytes on one, and {len(views[0])} on another")
    _check_records(views[0], writes, has_failures)
    for step, (offset, data) in (task for task in tasks if task.step.name == "follow" and not has_failures):
        if views[0][offset : offset + len(data)] != data:
            raise Finding("a reader saw bytes that did not stay", f"{step}: {len(data)} bytes at {offset}")


def _check_records(data, writes, has_failures):
    path, how = writes[0].step.get("path"), writes[0].step.get("how")
    sizes = {task.result.label: task.step.get("size") for task in writes}
    labels = content.whole_records(data, sizes)
    counts = Counter(labels)
    if lost := [task.result.label for task in writes if not task.error and task.result.label not in counts]:
        fate = "torn" if lost[0].encode() in data else "lost"
        raise Finding(f"an accepted {how} is {fate}", f"{len(lost)} of {len(writes)} in {path}, first {lost[0]}")
    if twice := [label for label, count in counts.items() if count > 1]:
        raise Finding("a record is there twice", f"{len(twice)} in {path}, first {twice[0]}")
    for writer in {task.step.get("writer") for task in writes}:
        own = [label for label in labels if label.startswith(writer)]
        if own != sorted(own):
            raise Finding("a writer's records are out of order", f"those of {writer} in {path}")
    if not has_failures and len(data) != sum(sizes.values()):
        raise Finding("a file has bytes that nobody wrote", f"{len(data) - sum(sizes.values())} in {path}")
