"""A host crashes or falls silent while several threads change files. Another host then reads them (P2).

Each thread has its own files, so ext4 can make the calls beforehand, one thread after the other. That gives each file's
states. The run on the mount gives the order of the calls, and `order.py` judges what the reader finds.
"""

import contextlib
import math
import os
import stat
import time
from dataclasses import replace

import audit
import order
from agent import HANG_SECONDS
from draw_interruptions import TOP
from outages import error_of_mount, has_kept_everything, silence
from program import call
from reference import auditor
from results import Errno, Finding, findings_of

# A sync may leave a file's time to the write-back, which has a delay of 1 s.
_TIMES_COMMITTED_SECONDS = 1.2
# The host that mounts if the interrupted one was alone.
_NEWCOMER = "n"
_KINDS = {"write": "write", "truncate": "truncate", "utimens": "set time", "close": "close", "sync": "fsync"}


def _look(names, node):
    attributes = node["stat"]
    owner = (attributes.owner, attributes.group)
    return order.Look(frozenset(names), attributes.mode, owner, node["xattrs"], node.get("target"))


def _read_tree(lockstep, host):
    """What a host finds of each inode below `TOP`."""
    tree, nodes = lockstep.agents.call(call(auditor(host), "audit")), {}
    for path, node in tree.items():
        for error in (value for value in node.values() if isinstance(value, Errno)):
            raise Finding(f"a file gives {error}", ascii(path))
        if path.startswith(TOP):
            nodes.setdefault(node["stat"].inode, (node, []))[1].append(path)
    return {
        inode: order.Found(
            _look(names, node),
            order.cells_of(node.get("content", b"")),
            node["stat"].mtime if "content" in node else None,
        )
        for inode, (node, names) in nodes.items()
    }


def _read_steady_tree(lockstep, host):
    """Reads until two readings agree, because the first may begin before the fence. Also returns when the last ran."""
    # A change that was in flight may remove a file after its directory is listed.
    lockstep.agents.call(call(auditor(host), "audit"))
    previous = _read_tree(lockstep, host)
    while True:
        began, tree = time.monotonic(), _read_tree(lockstep, host)
        if tree == previous:
            return tree, (began, time.monotonic())
        previous = tree


class _File:
    def __init__(self, path):
        # This also keeps ext4 from reusing the inode number.
        self.fd = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        self.names, self.steps = set(), []
        # Its number on the mount, if it existed before the threads began.
        self.inode = None

    def record(self, kind, step):
        seen, path = os.fstat(self.fd), f"/proc/self/fd/{self.fd}"
        is_link = stat.S_ISLNK(seen.st_mode)
        xattrs = {} if is_link else {key: os.getxattr(path, key) for key in os.listxattr(path)}
        target = os.readlink("", dir_fd=self.fd) if is_link else None
        look = order.Look(frozenset(self.names), seen.st_mode, (seen.st_uid, seen.st_gid), xattrs, target)
        if kind in ("old", "write", "truncate") and stat.S_ISREG(seen.st_mode):
            cells = order.cells_of(audit.read_file(path))
        else:
            cells = self.steps[-1].cells if self.steps else ()
        self.steps.append(order.Step(kind, step, look, cells, mtime=seen.st_mtime_ns if kind == "set time" else None))


class _Rehearsal:
    """The steps of each file on ext4."""

    def __init__(self, lockstep, durable):
        self._lockstep, self._files = lockstep, {}
        for inode, found in durable.items():
            file = self._file_at(min(found.look.names))
            file.inode, file.names = inode, set(found.look.names)
            file.record("old", None)
            file.steps[0].mtime = found.mtime

    def close(self):
        for file in self._files.values():
            os.close(file.fd)

    def _file_at(self, path):
        path = self._lockstep.reference.root + path
        if not os.path.lexists(path):
            return None
        inode = os.lstat(path).st_ino
        if inode not in self._files:
            self._files[inode] = _File(path)
        return self._files[inode]

    def play(self, lane):
        """Returns the calls that succeed. A shortened program has others too."""
        return [step for step in lane if step.name == "rest" or self._call(step)]

    def _call(self, step):
        resolved = self._lockstep.resolve(step)
        paths = [path for path in (step.get("path"), step.get("new")) if path]
        before = [self._file_at(path) for path in paths]
        if resolved is None or isinstance(self._lockstep.reference.call(step), Errno):
            return False
        kind, touched = _KINDS.get(step.name, "change"), []
        for path, old in zip(paths, before, strict=True):
            new = self._file_at(path)
            if old:
                old.names.remove(path)
            if new:
                new.names.add(path)
            touched += filter(None, (old, new))
        if step.name == "open":
            kind = "create" if before == [None] else "truncate" if "TRUNC" in step.get("flags") else None
        elif not paths:
            touched = [self._files[resolved[1]["fds"][step.get("fd")][0].inode]]
        for file in dict.fromkeys(touched if kind else []):
            file.record(kind, step)
        return True

    def judge(self, timings, tree, reading, is_over, is_complete=False):
        """`timings` has the `Worked` record of each call on the mount, by its `id`. `reading` says when the tree was read."""
        tree, files = dict(tree), []
        for file in self._files.values():
            inode, steps = file.inode, []
            for step in file.steps:
                timed = timings.get(id(step.call))
                if step.kind == "old":
                    steps.append(step)
                elif timed and timed.began < reading[1]:
                    has_returned = timed.ended < reading[0] and not isinstance(timed.result, Errno)
                    steps.append(replace(step, began=timed.began, ended=timed.ended if has_returned else math.inf))
                    if timed.result and not isinstance(timed.result, Errno):
                        inode = timed.result.inode
                        # The thread of a frozen host learns the time only after its mount has resumed.
                        steps[-1].mtime = timed.result.mtime if timed.learned < reading[0] else None
            if steps:
                by_name = (number for number, found in tree.items() if found.look.names == steps[0].look.names)
                files.append((steps, tree.pop(inode or next(by_name, None), None)))
        for found in tree.values():
            raise Finding("a file was never created", str(found.look))
        order.judge(files, is_complete, is_over)


def run(lockstep, lanes, host, how, delay, fence, stalled=None):
    """The outage begins `delay` seconds after the first thread has ended. A server may be `stalled` for that time.

    Without `fence`, the reader waits until it has fenced a crashed host itself.
    """
    before, *lanes = lanes
    for step in before:
        lockstep.call(step)
    lockstep.sync()
    time.sleep(_TIMES_COMMITTED_SECONDS)
    with contextlib.closing(_Rehearsal(lockstep, _read_tree(lockstep, host))) as rehearsal, findings_of(how):
        lanes = [lane for lane in map(rehearsal.play, lanes) if lane]
        if not lanes:
            return
        mount, others = lockstep.volume.mounts[host], [other for other in lockstep.hosts if other != host]
        threads = _start(lockstep, lanes)
        threads[0].is_done(HANG_SECONDS)
        with contextlib.ExitStack() as outage:
            with lockstep.volume.cluster.stalled(stalled) if stalled else contextlib.nullcontext():
                time.sleep(delay)
                if how == "crash":
                    mount.kill()
                else:
                    outage.enter_context(silence(lockstep, [host], how))
            is_fenced = not others or (fence and how == "crash")
            if is_fenced:
                mount.fence()
            if not others:
                lockstep.volume.mount(_NEWCOMER, "")
            reader = others[0] if others else _NEWCOMER
            tree, reading = _read_steady_tree(lockstep, reader)
        results = [thread.wait()[0].result for thread in threads]
        timings = {
            id(step): timed for pair in zip(lanes, results, strict=True) for step, timed in zip(*pair, strict=False)
        }
        lockstep.calls_compared += len(timings)
        rehearsal.judge(timings, tree, reading, is_over=is_fenced)
        if how != "crash" and others:
            with findings_of("afterwards"):
                if error := error_of_mount(lockstep, host):
                    raise Finding(f"a mount gives {error}", mount.why_it_is_out())
                is_complete = has_kept_everything(lockstep, host)
                rehearsal.judge(timings, *_read_steady_tree(lockstep, reader), is_over=True, is_complete=is_complete)


def _start(lockstep, lanes):
    threads = [lockstep.agents[lane[0].process] for lane in lanes]
    for thread, lane in zip(threads, lanes, strict=True):
        thread.start([call(lane[0].process, "work", calls=lane)])
    return threads
