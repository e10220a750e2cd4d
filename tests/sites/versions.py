"""Versions of files. Each has unique bytes, so any copy tells which version it holds.

A version descends from the one that its writer read and replaced. A copy is therefore a later state of the same branch
exactly if it has a descendant of each earlier version. The test needs none of the product's own records for that.
A file that is removed or emptied leaves its descendant under another name.
"""

import errno
import random
from dataclasses import dataclass, field

from operators.finding import Finding

# A file ends within its second page. The kernel then passes each write on whole, so no snapshot has a part of one.
FILE_BYTES = 6000
SIZES = range(4097, 8192)

# Stands for a file that reads as EIO.
LOST = None


@dataclass(frozen=True)
class Version:
    serial: int
    # Volumes of one family are copies of each other. A volume that only has the same name is in another.
    family: str = field(repr=False)
    parent: "Version | None" = field(repr=False, compare=False)
    data: bytes = field(repr=False, compare=False)


# Any empty file. No copy owes it.
EMPTY = Version(0, "", None, b"")


def with_ancestors(contents):
    """The versions in `contents`, which maps names to versions, and all that they descend from."""
    found = set()
    for version in contents.values():
        while version is not None:
            found.add(version)
            version = version.parent
    return found - {EMPTY}


class Versions:
    def __init__(self):
        self._by_data = {EMPTY.data: EMPTY}

    def new(self, family: str, parent: Version | None, kept: int = 0, size: int = FILE_BYTES) -> Version:
        """A version of `size` bytes, of which the first `kept` are its parent's."""
        serial = len(self._by_data)
        data = (parent or EMPTY).data[:kept] + random.Random(serial).randbytes(size - kept)
        return self._by_data.setdefault(data, Version(serial, family, parent, data))

    def is_known(self, data: bytes) -> bool:
        return data in self._by_data

    def read(self, directory, what):
        """The version of each file. Files that were still being written have other names."""
        contents = {}
        for file in sorted(directory.glob("file-*")):
            try:
                data = file.read_bytes()
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                contents[file.name] = LOST
                continue
            if data not in self._by_data:
                raise Finding(f"{what} has bytes that nobody wrote", f"{file}: {data.count(0)} zeros in {len(data)}")
            contents[file.name] = self._by_data[data]
        return contents
