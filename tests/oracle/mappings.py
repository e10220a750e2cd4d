"""Tracks which stores through shared mappings the other hosts must see.

A store is published by `msync`, or by the unlock that ends its critical section. A process that has just
taken a lock must see everything that was published. Any other mapping may lag.
"""

from program import call
from results import Errno

_KEEPS_SECTION = ("load", "store", "read", "write", "stat", "msync")


class Mappings:
    def __init__(self):
        # The inode of each (process, view) with stores that are not published.
        self._unpublished = {}
        # The (process, inode) of a whole-file lock, until something else than a plain access happens.
        self._section = None

    def has_just_locked(self, step, slots):
        view = slots["views"].get(step.get("view"))
        return view is not None and self._section == (step.process, view[0].inode)

    def publish(self, except_host=None):
        """The calls that publish the stores of all hosts but one."""
        views = [(process, view) for process, view in self._unpublished if process[0] != except_host]
        return [call(process, "msync", view=view) for process, view in views]

    def after(self, step, slots, result):
        section, view = self._section, (step.process, step.get("view"))
        if section and (step.process != section[0] or step.name not in _KEEPS_SECTION):
            self._section = None
        if isinstance(result, Errno):
            return
        if step.name == "store" and not step.get("sync"):
            self._unpublished[view] = slots["views"][step.get("view")][0].inode
        elif step.name in ("msync", "munmap"):
            self._unpublished.pop(view, None)
        elif step.name == "exit":
            self._unpublished = {key: inode for key, inode in self._unpublished.items() if key[0] != step.process}
        elif step.name == "lock" and step.get("start") == step.get("size") == 0 and not step.get("ofd"):
            locked = (step.process, slots["fds"][step.get("fd")][0].inode)
            if step.get("kind") != "UNLCK":
                self._section = locked
            elif section == locked:
                self._unpublished = {
                    key: inode for key, inode in self._unpublished.items() if (key[0], inode) != locked
                }

    def renumber(self, inodes):
        """Takes the new number of each inode that is open or mapped."""
        self._unpublished = {view: inodes[inode] for view, inode in self._unpublished.items()}
        self._section = None

    def end_host(self, host):
        self._unpublished = {key: inode for key, inode in self._unpublished.items() if key[0][0] != host}
        self._section = None
