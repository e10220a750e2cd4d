"""What a host's death may leave of the calls that it made since everything was durable (docs/reference/semantics.md, P1 and P2).

* The names, modes, owners, ACLs and extended attributes are those after some prefix of the calls, which includes each
  call before an `fsync`.
* No file is older than its last `close` before the end of that prefix, unless the host has mapped it.
* No file is older than its last `fsync`.
* A file that the host had closed has the content that it had at some `close`.
* In a file that was still open for writing, each byte is one that the file had at that offset.
"""

import os
import stat
from typing import NamedTuple

from compare import difference
from reference import auditor
from results import Errno, Finding


class _Version(NamedTuple):
    content: bytes
    # Whether a close saw it, or no descriptor could have been in the middle of writing it.
    is_complete: bool
    # The number of the last call after which the file had this content.
    until: int


class _File:
    def __init__(self, path):
        # This also keeps ext4 from reusing the inode number.
        self.fd = os.open(path, os.O_PATH | os.O_NOFOLLOW)
        self.versions = []
        self.permissions = set()
        # The numbers of the calls after which it was not open for writing.
        self.closed = []
        self.was_mapped = False

    def record(self, number, is_complete):
        seen = os.fstat(self.fd)
        self.permissions.add((seen.st_mode, seen.st_uid, seen.st_gid))
        if stat.S_ISREG(seen.st_mode):
            with open(f"/proc/self/fd/{self.fd}", "rb") as file:
                content = file.read()
            if self.versions and self.versions[-1].content == content:
                is_complete |= self.versions.pop().is_complete
            self.versions.append(_Version(content, is_complete, number))

    def make_durable(self):
        self.versions = [version._replace(is_complete=True) for version in self.versions[-1:]]


class History:
    """The states of ext4 after each call of one host."""

    def __init__(self, lockstep, host):
        self._lockstep, self._host = lockstep, host
        self._files = {}
        self._trees, self._number = [], 0
        self._record(None)
        for file in self._files.values():
            file.make_durable()

    def close(self):
        for file in self._files.values():
            os.close(file.fd)

    def call(self, step):
        reference = self._lockstep.reference
        fd, flags = reference.slots(step.process)["fds"].get(step.get("fd"), (None, 0))
        inode = fd and fd.inode
        was_durable = inode in self._files and len(self._files[inode].versions) == 1
        result = self._lockstep.call(step)
        if step.name == "put" and isinstance(result, int):
            inode = reference.query(step.process, "stat", path=step.get("path"), at=step.get("at"), follow=True).inode
        self._record(inode if step.name in ("close", "put") else None)
        if isinstance(result, Errno) or inode is None:
            return
        if step.name == "put" and inode in self._files:
            self._files[inode].versions.insert(-1, _Version(b"", is_complete=False, until=self._number))
        is_fsync = step.get("how", "fsync") != "sync_file_range" if step.name == "sync" else step.get("sync")
        if is_fsync:
            del self._trees[:-1]
        writes_through = step.name == "write" and (flags & os.O_DSYNC or "SYNC" in step.get("flags", ""))
        if inode in self._files and (is_fsync or (writes_through and was_durable)):
            self._files[inode].make_durable()

    def _record(self, closed):
        reference = self._lockstep.reference
        tree = reference.query(auditor(self._host), "audit")
        self._number += 1
        state = (_names(tree), {path: node["stat"].inode for path, node in tree.items()})
        # Each state has the number of the call that brought it about.
        if not self._trees or self._trees[-1][:2] != state:
            self._trees.append((*state, self._number))
        for path, node in tree.items():
            if node["stat"].inode not in self._files:
                self._files[node["stat"].inode] = _File(reference.root + path)
        self._open = self._lockstep.open_for_writing(self._host)
        views = (reference.slots(process)["views"] for process in reference.processes(self._host))
        mapped = {file.inode for of_process in views for file, _ in of_process.values()}
        for inode, file in self._files.items():
            file.record(self._number, inode == closed or inode not in self._open)
            file.closed += [self._number] * (inode not in self._open)
            file.was_mapped |= inode in mapped

    def check(self, tree, what):
        """Raises a Finding unless the promises allow this tree."""
        for path, node in tree.items():
            for error in (value for value in node.values() if isinstance(value, Errno)):
                raise Finding(f"{what}: a file gives {error}", ascii(path))
        names = _names(tree)
        faults = [self._fault(tree, inodes, number) for known, inodes, number in self._trees if known == names]
        if not faults:
            wrong = difference(names, self._trees[-1][0])
            raise Finding(
                f"{what}: the names and attributes are those of no allowed moment",
                f"compared with the last, {wrong.text}",
            )
        if all(faults):
            problem, detail = faults[0]
            raise Finding(f"{what}: {problem}", detail)

    def _fault(self, tree, inodes, number):
        for path, node in tree.items():
            file, found = self._files[inodes[path]], node["stat"]
            if (found.mode, found.owner, found.group) not in file.permissions:
                return "a file has permissions that it never had", f"{path!a}: {found}"
            if "content" not in node:
                continue
            content = node["content"]
            sizes = [len(version.content) for version in file.versions]
            detail = f"{path!a} has {len(content)} bytes; its versions had {sizes}"
            if inodes[path] in self._open:
                if not _is_mixture(content, [version.content for version in file.versions]):
                    return "an open file has lost durable bytes, or has foreign ones", detail
                continue
            fits = [version.until for version in file.versions if version.is_complete and version.content == content]
            if not fits:
                return f"a closed file is {'neither old nor new' if content else 'empty'}", detail
            if not file.was_mapped and any(fits[-1] < closed < number for closed in file.closed):
                return "a change is ahead of a file that was closed before", detail
        return None


def _names(tree):
    return {
        path: {
            "type": stat.S_IFMT(node["stat"].mode),
            # A write clears the set-id bits and the capabilities, so those follow the content.
            "mode": node["stat"].mode & 0o1777,
            "owner": (node["stat"].owner, node["stat"].group),
            "xattrs": {key: value for key, value in node["xattrs"].items() if key != "security.capability"},
            "target": node.get("target"),
            "same file as": node["same file as"],
        }
        for path, node in tree.items()
    }


def _is_mixture(content, versions):
    sizes = list(map(len, versions))
    if not min(sizes) <= len(content) <= max(sizes):
        return False
    versions = [version[: len(content)].ljust(len(content), b"\0") for version in versions]
    for start in range(0, len(content), 512):
        block, known = content[start : start + 512], [version[start : start + 512] for version in versions]
        if block not in known and not all(byte in others for byte, *others in zip(block, *known, strict=True)):
            return False
    return True
