"""The volume `db` at one site, and what it and its snapshots must hold."""

import os
from pathlib import Path
from random import Random

from finding import Finding
from versions import EMPTY, FILE_BYTES, LOST, SIZES

NAMES = [f"file-{number}" for number in range(6)]
CHANGES = ["replace", "replace", "overwrite", "append", "append", "shorten", "empty", "remove"]


def expect(found, expected, signature):
    if found != expected:
        raise Finding(signature, f"found {found}\nexpected {expected}")


class Volume:
    def __init__(self, cluster, versions, family):
        self.cluster = cluster
        self.contents = {}
        self.snapshots = {}
        self._versions = versions
        self._family = family

    def read(self, name="db"):
        with self.cluster.mounted(name, "ro") as point:
            contents = self._versions.read(point, "a volume")
        if any(version not in (LOST, EMPTY) and version.family != self._family for version in contents.values()):
            raise Finding("a volume has the files of another of the same name", f"{contents}")
        return contents

    def change(self, point, random):
        """Changes, removes or creates some files below the mount point, and syncs them."""
        expect(self._versions.read(point, "a volume"), self.contents, "a volume has changed by itself")
        lost = [name for name, version in self.contents.items() if version is LOST]
        for name in sorted({*random.sample(NAMES, random.randint(1, 4)), *lost}):
            self._change_file(point / name, random)
        directory = os.open(point, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)

    def _change_file(self, file: Path, random: Random) -> None:
        old = self.contents.get(file.name)
        change, step = random.choice(CHANGES), random.randint(16, 400)
        if old is LOST or change == "replace":
            self._put(file, heir_of=file)
            return
        size = len(old.data)
        if old is EMPTY:
            self._edit(file, 0, FILE_BYTES)
        elif change == "append" and size + step in SIZES:
            self._edit(file, size, size + step)
        elif change == "shorten" and size - step in SIZES and not self._versions.is_known(old.data[:-step]):
            self._edit(file, size - step, size - step)
        elif change in ("empty", "remove"):
            self._put(file.with_name(f"file-after-{old.serial}"), heir_of=file)
            if change == "empty":
                self._edit(file, 0, 0)
            else:
                file.unlink()
                del self.contents[file.name]
        else:
            self._edit(file, 0, size)

    def _put(self, file: Path, heir_of: Path) -> None:
        """Gives the name a new inode."""
        version = self._versions.new(self._family, self.contents.get(heir_of.name))
        with open(file.with_name("new"), "wb", buffering=0) as new:
            new.write(version.data)
            os.fsync(new.fileno())
        file.with_name("new").rename(file)
        self.contents[file.name] = version

    def _edit(self, file: Path, kept: int, size: int) -> None:
        """Changes all but the first `kept` bytes in place, with one call."""
        version = self._versions.new(self._family, self.contents[file.name], kept, size)
        with open(file, "r+b", buffering=0) as opened:
            if size == kept:
                opened.truncate(size)
            else:
                os.pwrite(opened.fileno(), version.data[kept:], kept)
            os.fsync(opened.fileno())
        self.contents[file.name] = version

    def write(self, random):
        with self.cluster.mounted("db") as point:
            self.change(point, random)

    def check(self, signature):
        expect(self.read(), self.contents, signature)
        for name, contents in self.snapshots.items():
            expect(self.read(name), contents, f"{signature}, in a snapshot")

    def learn_losses(self):
        """After the loss of a disk, each file is as it was or reads as EIO, and `fsck` reports the latter."""
        for name, contents in {"db": self.contents, **self.snapshots}.items():
            found = self.read(name)
            contents.update({file: LOST for file in contents if file in found and found[file] is LOST})
            expect(found, contents, "the loss of a disk changes a file")
        if LOST in self.contents.values() and self.cluster.run("fsck"):
            raise Finding("fsck calls a volume with lost files clean")
