"""Follows the calls on a service's files, and says whether another host's call takes something from their owner (P4).

It knows nothing of leases, because the promise does not depend on them. It follows paths, so no call may move a file
before the outage.
"""

import enum
from collections import defaultdict

# The calls that change a file's bytes, its size or its name.
_CHANGES = ("write", "store", "put", "truncate", "fallocate", "rename", "unlink")
# The calls that fail if their name exists.
_EXCLUSIVE = ("mkdir", "symlink")


class Effect(enum.Enum):
    NOTHING = enum.auto()
    # The promise leaves it open, for example because an earlier taking may still last.
    DOUBT = enum.auto()
    # It replaces a name that the owner holds. It does not wait, but the owner stays out if its silence lasts 10 s.
    BREAKS = enum.auto()
    TAKES = enum.auto()


class Holds:
    def __init__(self, owner):
        self._owner = owner
        # The path and the flags of each descriptor and mapping.
        self._slots = {}
        self._locked = set()
        # The names that the owner has made exclusively.
        self._names = set()
        # For each path, the host of each change since the owner opened it, and whether the change was an append.
        self._changes = defaultdict(list)

    def _file(self, step):
        for kind in ("fd", "view"):
            if (step.process, kind, step.get(kind)) in self._slots:
                return self._slots[step.process, kind, step.get(kind)]
        return step.get("path"), ""

    def _owners_flags(self, path):
        """The flags of each descriptor through which the owner can write to a file."""
        own = (file for (process, *_), file in self._slots.items() if process[0] == self._owner)
        return [flags for opened, flags in own if opened == path and "RDONLY" not in flags]

    def _is_append(self, step):
        return step.name == "write" and "APPEND" in self._file(step)[1]

    def note(self, step):
        """Notes a call that has succeeded."""
        path, flags = self._file(step)
        is_owner = step.host == self._owner
        if step.name == "open":
            if is_owner and not self._owners_flags(path):
                self._changes[path].clear()
            self._slots[step.process, "fd", step.get("fd")] = (path, step.get("flags"))
        elif step.name == "mmap":
            self._slots[step.process, "view", step.get("view")] = (path, flags)
        elif step.name == "close":
            self._slots.pop((step.process, "fd", step.get("fd")))
            self._locked -= {path} if is_owner else set()
        elif step.name == "flock" and is_owner:
            self._locked.add(path)
        elif step.name in _EXCLUSIVE and is_owner:
            self._names.add(path)
        elif step.name in _CHANGES:
            self._changes[path].append((step.host, self._is_append(step)))

    def effect(self, step):
        """What a call of another host does to the owner if it succeeds."""
        path, _ = self._file(step)
        if step.name == "flock":
            return Effect.TAKES if path in self._locked else Effect.NOTHING
        given = path if step.name in _EXCLUSIVE else step.get("new")
        effects = [Effect.BREAKS if given in self._names else Effect.NOTHING]
        if step.name in _CHANGES:
            effects += [self._effect_on(changed, step) for changed in (path, step.get("new")) if changed]
        if step.name == "rename":
            below = [known for known in self._changes if known.startswith(f"{path}/")]
            effects += [self._effect_on(known, step) for known in below]
        return max(effects, key=lambda effect: effect.value)

    def _effect_on(self, path, step):
        changes, flags = self._changes[path], self._owners_flags(path)
        hosts = [host for host, _ in changes]
        if not flags and path not in self._locked:
            # The owner may have buffered changes to a file that it has closed.
            return Effect.DOUBT if self._owner in hosts else Effect.NOTHING
        only_appends = all("APPEND" in each for each in flags) and all(is_append for _, is_append in changes)
        has_followed = step.host in hosts and self._owner in hosts[hosts.index(step.host) :]
        if self._is_append(step) and only_appends and has_followed and path not in self._locked:
            return Effect.NOTHING
        return Effect.DOUBT if hosts[-1:] == [step.host] else Effect.TAKES
