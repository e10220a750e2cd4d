"""The reference: one ext4, on which the processes of all hosts share a directory."""

import os
import stat
import subprocess
import tempfile

import content
import linux
from agent import Agents
from calls import ReferenceProcess
from program import call
from results import Errno

# The calls that fill a slot, and the argument that names it. Their other slots, and those of other calls, must be full.
_FILLS = dict.fromkeys(("open", "opendir", "open_handle"), "fd")
_FILLS |= {"reopen": "to", "dup": "to", "mmap": "view", "execute": "child"}
_SLOTS = dict.fromkeys(("fd", "to", "at", "new_at"), "fds")
_SLOTS |= {"view": "views", "child": "children", "handle": "handles"}
# What these do with anything but a regular file is up to each file system.
_NEED_REGULAR_FILE = {"seek", "find_holes", "copy", "send", "receive", "mmap", "map_privately", "reopen", "dup"}


class Ext4:
    """A new ext4 in an image file."""

    def __init__(self, directory):
        image, self.root = directory / "ext4.img", directory / "ext4"
        self.root.mkdir()
        with open(image, "wb") as file:
            file.truncate(1 << 30)
        subprocess.run(
            ["mkfs.ext4", "-q", "-b4096", "-I256", "-N8192", "-O^has_journal,^metadata_csum", image], check=True
        )
        subprocess.run(["mount", "-t", "ext4", "-o", "loop,nosuid,nodev,nobarrier", image, self.root], check=True)

    def close(self):
        linux.detach(self.root)


class Reference:
    """One tree on ext4. It records its calls, so that it can return to an earlier state by repeating them."""

    def __init__(self, ext4):
        self._ext4 = ext4
        self._begin()

    def _begin(self):
        self.root = tempfile.mkdtemp(dir=self._ext4.root)
        os.chmod(self.root, 0o777)
        self._agents = Agents(lambda _: self.root, ReferenceProcess)
        self.history = []

    def close(self):
        self._agents.end()
        subprocess.run(["rm", "-rf", self.root], check=True)

    def call(self, step):
        self.history.append(step)
        return self._agents.call(step)

    def query(self, process, name, **arguments):
        """Makes a call that changes nothing."""
        return self._agents.call(call(process, name, **arguments))

    def processes(self, host=None):
        return self._agents.processes(host)

    def end_host(self, host):
        for process in self.processes(host):
            self.call(call(process, "exit"))
            self.call(call(process, "chdir", path="/"))
            self.call(call(process, "set_name", name="agent"))

    def mark(self):
        return len(self.history)

    def return_to(self, mark):
        if mark == self.mark():
            return
        history = self.history[:mark]
        self.close()
        self._begin()
        for step in history:
            self.call(step)

    def slots(self, process):
        return self.query(process, "describe_slots")

    def resolve(self, step, slots):
        """The call as it applies to the present state, or None if it has no defined result there."""
        for argument, table in _SLOTS.items():
            must_be_free = _FILLS.get(step.name) == argument
            if argument in step.arguments and (step.get(argument) in slots[table]) == must_be_free:
                return None
        files = [slots["fds"][step.get(name)][0] for name in ("fd", "to") if step.get(name) in slots["fds"]]
        if step.name in _NEED_REGULAR_FILE and not all(stat.S_ISREG(file.mode) for file in files):
            return None
        if step.name in ("readdir", "rewinddir") and not stat.S_ISDIR(files[0].mode):
            return None
        if step.name == "read" and stat.S_ISDIR(files[0].mode):
            # A directory's position is opaque. ext4's may be so large that a read from there fails with EINVAL.
            return step.with_arguments(offset=step.get("offset", 0))
        if step.name == "copy" and step.get("how") != "copy_file_range" and files[0].inode == files[1].inode:
            # These do not refuse overlapping ranges, and their result then depends on the size of a pipe.
            return None
        if step.name in ("load", "store"):
            file, view = slots["views"][step.get("view")]
            return _within(step, min(view.size, file.size - view.offset))
        if step.name == "open_handle" and slots["handles"][step.get("handle")][1] is None:
            # The tester may have to repeat a call that must fail, so it must keep no descriptor.
            return call(step.process, "probe_handle", **{k: v for k, v in step.arguments.items() if k != "fd"})
        if step.name == "map_privately":
            return _within(step, files[0].size)
        if step.name == "execute":
            # An auditor reads it, because a close would release the caller's locks.
            data = self.query(auditor(step.host), "get", path=step.get("path"))
            return None if not isinstance(data, Errno) and content.is_damaged_executable(data) else step
        return step


def auditor(host):
    """The process that inspects a host for the tester. It holds nothing open."""
    return f"{host}9"


def _within(step, limit):
    """Moves a range of a mapping below the end of its file."""
    if limit <= 0:
        return None
    offset = step.get("offset") % limit
    return step.with_arguments(offset=offset, size=min(step.get("size"), limit - offset))
