"""Draws the threads of a host that crashes or falls silent while they work. Each has its own files, in shared directories."""

import itertools

from order import CELL_BYTES
from program import call, event

TOP = "/interrupted"
_MIB = 1 << 20
_EDITS = ("overwrite", "patch", "patch", "patch", "append", "overwrite_and_append", "rewrite", "resize")
_ACTS = (
    "save",
    "save_private",
    "mark",
    "mark",
    "mkdir",
    "symlink",
    "set_attribute",
    "rename",
    "replace",
    "link",
    "unlink",
    *_EDITS,
)
_ATTRIBUTES = ("chmod", "chown", "setxattr", "set_acl", "utimens")
# The large files of one program.
_LARGE_FILES_MAX = 2


class InterruptionDrawer:
    def __init__(self, random, hosts):
        self._random = random
        self._host, self._maker = random.choice(hosts), random.choice(hosts)
        self._numbers = itertools.count(1)
        # Most programs have only a few kinds, because a call that waits for earlier changes hides those that should.
        some = random.sample(_ACTS, random.randint(1, 4))
        self._acts = self._pick(_ACTS, some, [*some, "mark"], [self._pick(*_EDITS), "mark"])
        self._attribute_share, self._sync_share = self._pick(0, 0, 0.2, 0.6), self._pick(0, 0, 0, 0.05)
        if self._chance(0.25):
            self._acts, self._attribute_share = ["save_private"], 0
        self._large_files_left = self._pick(0, 0, 0, _LARGE_FILES_MAX)
        # With the longest, the threads work for longer than the mount buffers a write.
        self._rest = self._pick(0, 0.005, 0.06)
        self._directories = [TOP, *(f"{TOP}/d{number}" for number in range(random.randrange(3)))]
        # The thread that is being drawn: its process, its calls, its directories, and its files' names and cells.
        self._process, self._calls, self._own_directories, self._files = None, [], [], []

    def _chance(self, probability):
        return self._random.random() < probability

    def _pick(self, *choices):
        return self._random.choice(choices)

    def _emit(self, name, **arguments):
        self._calls.append(call(self._process, name, **arguments))

    def interruption(self, ways):
        """`ways` are the kinds of silence that may take the place of a crash."""
        before = [call(f"{self._maker}10", "mkdir", path=path) for path in self._directories]
        lanes, count = [], self._random.randint(10, 50)
        for number in range(self._pick(1, 2, 4, 4)):
            self._own_directories, self._files = list(self._directories), []
            self._process, self._calls = f"{self._maker}10", before
            for _ in range(self._pick(3, 12)):
                self._save()
            # Processes from 10 on make no other calls. The first thread's end starts the outage.
            self._process, self._calls = f"{self._host}{11 + number}", []
            for _ in range(count + (30 if number else 0)):
                self._act(self._pick(*self._acts))
                if self._rest:
                    self._emit("rest", seconds=round(self._random.uniform(0, self._rest), 4))
            lanes.append(self._calls)
        plan = {"how": self._pick("crash", "crash", *ways), "delay": self._pick(0, 0, 0.01, 0.03, 0.1, 0.3, 1)}
        if self._chance(0.3):
            plan["stalled"] = self._pick("metadata", "storage")
        return event("interruption", before, *lanes, host=self._host, fence=self._chance(0.9), **plan)

    def _new_path(self):
        return f"{self._pick(*self._own_directories)}/n{next(self._numbers)}"

    def _act(self, act):
        file = self._pick(self._files[-1], *self._files) if self._files else None
        path = file and self._pick(*file["names"])
        match act if file else "save":
            case "save":
                self._save()
            case "save_private":
                self._save(attributes=3)
            case "mark":
                self._save(has_content=False)
            case "mkdir":
                self._own_directories.append(self._new_path())
                self._emit("mkdir", path=self._own_directories[-1])
            case "symlink":
                self._emit("symlink", path=self._new_path(), target="target")
            case "set_attribute":
                self._set_attribute(path=path)
            case "rename" | "link":
                file["names"].append(self._new_path())
                self._emit(act, path=path, new=file["names"][-1])
            case "replace":
                names = self._save()["names"]
                self._emit("rename", path=names[0], new=path)
                names[0] = path
            case "unlink":
                self._emit("unlink", path=path)
            case _:
                self._edit(act, file, path)
        if file and act in ("rename", "replace", "unlink"):
            file["names"].remove(path)
            self._files = [other for other in self._files if other["names"]]

    def _set_attribute(self, name=None, **where):
        name, number = name or self._pick(*_ATTRIBUTES), next(self._numbers)
        arguments = {
            "chmod": {"mode": self._random.randrange(0o1000)},
            "chown": {"owner": number, "group": number},
            "setxattr": {"key": "user.tag", "size": 8, "tag": number},
            "utimens": {"times": ((1_000_000_000 + number) * 10**9,) * 2},
            "set_acl": {"kind": "access", "entries": f"u::6,u:{number}:4,g::0,m::4,o::0"},
        }
        self._emit(name, **where, **arguments[name])

    def _save(self, has_content=True, attributes=0):
        """Makes a file, and sets that many attributes before it writes."""
        file = {"names": [self._new_path()], "cells": 0}
        self._files.append(file)
        self._emit("open", fd=0, path=file["names"][0], flags="WRONLY|CREAT|EXCL")
        for _ in range(attributes):
            self._set_attribute(fd=0)
        if has_content:
            self._linger()
            self._write_whole(file)
        self._close(file["names"][0])
        return file

    def _write_whole(self, file):
        """Fills an empty file: mostly with a little, but also with more than a mount stages, or with a hole."""
        self._write(file, 0)
        if self._large_files_left and self._chance(0.1):
            self._large_files_left -= 1
            if self._chance(0.7):
                # The kernel splits a write of more than 1 MiB, and each part gets its own time.
                for _ in range(3):
                    self._write(file, file["cells"], _MIB // 2 // CELL_BYTES)
            else:
                self._write(file, 4 * _MIB // CELL_BYTES - 1)
        elif self._chance(0.4):
            self._write(file, file["cells"] + self._pick(0, 0, 0, 40))

    def _edit(self, edit, file, path):
        flags = {"append": "WRONLY|APPEND", "rewrite": "WRONLY|TRUNC"}.get(edit, "WRONLY")
        self._emit("open", fd=0, path=path, flags=flags)
        self._linger()
        if edit == "rewrite":
            file["cells"] = 0
            self._write_whole(file)
        if edit == "resize":
            file["cells"] = self._random.randrange(file["cells"] + 20)
            self._emit("truncate", fd=0, size=file["cells"] * CELL_BYTES)
        for _ in range({"overwrite": 1, "overwrite_and_append": 1, "patch": self._random.randint(2, 4)}.get(edit, 0)):
            start = self._random.randrange(max(1, file["cells"]))
            self._write(file, start, min(self._few_cells(), max(1, file["cells"] - start)))
        if edit in ("append", "overwrite_and_append"):
            self._write(file, file["cells"])
        self._close(path)

    def _few_cells(self):
        return self._random.randint(1, self._pick(2, 20, 20, 20, 20, 200))

    def _write(self, file, start, cells=None):
        cells = cells or self._few_cells()
        file["cells"] = max(file["cells"], start + cells)
        self._emit("write", fd=0, offset=start * CELL_BYTES, size=cells * CELL_BYTES, tag=next(self._numbers))
        self._linger()

    def _linger(self):
        """What a thread may do between two calls on an open file."""
        while self._chance(self._attribute_share):
            self._set_attribute(fd=0)
        if self._chance(self._sync_share):
            self._emit("sync", fd=0)
        if self._calls[-1].process != f"{self._maker}10" and self._chance(0.1):
            self._emit("rest", seconds=self._pick(0.002, 0.002, 0.002, 0.02, 0.02, 0.02, 0.02, 0.6))

    def _close(self, path):
        """Sets the time before or after the close, as `cp -p` and `rsync` do, or not at all."""
        when = self._pick("before", "after") if self._chance(self._attribute_share) else None
        if when == "before":
            self._set_attribute("utimens", fd=0)
        self._emit("close", fd=0)
        if when == "after":
            self._set_attribute("utimens", path=path)
