"""Tracks the stores through shared mappings that no call has finished.

`msync` finishes a store, and so does the unlock that ends its critical section. So does the end of a process's last use of
the file, unless its host may hold a lock on it.
"""

import os

from program import call
from results import Errno

_KEEPS_SECTION = ("load", "store", "read", "write", "stat", "msync")


class Mappings:
    def __init__(self, reference):
        self._reference = reference
        # The inode of each (process, view) with unfinished stores.
        self._unfinished = {}
        # The (host, inode) of the unfinished stores whose mappings are gone.
        self._unmapped = set()
        # The (host, inode) of all stores whose mappings have ended without `msync`.
        self._ended_unsynced = set()
        self._hosts_with_locks = set()
        # The (process, inode) of a whole-file lock, until something else than a plain access happens.
        self._section = None

    def has_unfinished_stores(self):
        return bool(self._unfinished or self._unmapped)

    def ended_unsynced_elsewhere(self, host):
        """The inodes into which other hosts have stored through mappings that have ended without `msync`."""
        return {inode for other, inode in self._ended_unsynced if other != host}

    def finish(self, is_due):
        """Returns the calls that finish the stores for whose host and inode `is_due` holds."""
        views = [key for key, inode in self._unfinished.items() if is_due(key[0][0], inode)]
        calls = [call(process, "msync", view=view) for process, view in views]
        for key in views:
            del self._unfinished[key]
        for host, inode in sorted(key for key in self._unmapped if is_due(*key)):
            self._unmapped.remove((host, inode))
            calls += self._syncs(host, inode)
        return calls

    def _syncs(self, host, inode):
        for process in self._reference.processes(host):
            slots = self._reference.slots(process)
            for fd, (file, flags) in slots["fds"].items():
                if file.inode == inode and flags & os.O_ACCMODE != os.O_RDONLY:
                    yield call(process, "sync", fd=fd)
            yield from (call(process, "msync", view=view) for view, (file, _) in slots["views"].items() if file.inode == inode)

    def after(self, step, slots, result):
        section, view = self._section, (step.process, step.get("view"))
        if section and (step.process != section[0] or step.name not in _KEEPS_SECTION):
            self._section = None
        if isinstance(result, Errno):
            return
        if step.name in ("lock", "flock"):
            self._hosts_with_locks.add(step.host)
        if step.name == "store" and not step.get("sync"):
            self._unfinished[view] = slots["views"][step.get("view")][0].inode
        elif step.name == "msync":
            self._unfinished.pop(view, None)
        elif step.name in ("munmap", "exit"):
            for key in [key for key in self._unfinished if key == view or (step.name, key[0]) == ("exit", step.process)]:
                self._unmap(step.process, self._unfinished.pop(key))
        elif step.name == "lock" and step.get("start") == step.get("size") == 0 and not step.get("ofd"):
            locked = (step.process, slots["fds"][step.get("fd")][0].inode)
            if step.get("kind") != "UNLCK":
                self._section = locked
            elif section == locked:
                self._unfinished = {key: inode for key, inode in self._unfinished.items() if (key[0], inode) != locked}

    def _unmap(self, process, inode):
        host, slots = process[0], self._reference.slots(process)
        self._ended_unsynced.add((host, inode))
        is_in_use = any(file.inode == inode for file, _ in (*slots["fds"].values(), *slots["views"].values()))
        if is_in_use or host in self._hosts_with_locks:
            self._unmapped.add((host, inode))

    def renumber(self, inodes):
        """Takes the new number of each inode that is open or mapped."""
        self._unfinished = {view: inodes[inode] for view, inode in self._unfinished.items()}
        self._unmapped = {(host, inodes[inode]) for host, inode in self._unmapped if inode in inodes}
        self._ended_unsynced = {(host, inodes[inode]) for host, inode in self._ended_unsynced if inode in inodes}
        self._section = None

    def end_host(self, host):
        self._unfinished = {key: inode for key, inode in self._unfinished.items() if key[0][0] != host}
        self._unmapped = {key for key in self._unmapped if key[0] != host}
        self._hosts_with_locks.discard(host)
        self._section = None
