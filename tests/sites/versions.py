"""Versions of files. Each has unique bytes, so any copy tells which version it holds.

A version descends from the one that its writer read and replaced. A copy is therefore a later state of the same branch
exactly if it has a descendant of each earlier version. The test needs none of the product's own records for that.
"""

import errno
import random
from dataclasses import dataclass, field

from finding import Finding

FILE_BYTES = 8192

# Stands for a file that reads as EIO.
LOST = None


@dataclass(frozen=True)
class Version:
    serial: int
    # Volumes of one family are copies of each other. A volume that only has the same name is in another.
    family: str = field(repr=False)
    parent: "Version | None" = field(repr=False, compare=False)

    def data(self):
        return random.Random(self.serial).randbytes(FILE_BYTES)


def with_ancestors(contents):
    """The versions in `contents`, which maps names to versions, and all that they descend from."""
    found = set()
    for version in contents.values():
        while version is not None:
            found.add(version)
            version = version.parent
    return found


class Versions:
    def __init__(self):
        self._by_data = {}

    def new(self, family, parent):
        version = Version(len(self._by_data) + 1, family, parent)
        self._by_data[version.data()] = version
        return version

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
