"""The volume `db` at one site, and what it and its snapshots must hold."""

import os

from finding import Finding
from versions import LOST

NAMES = [f"file-{number}" for number in range(6)]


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
        if any(version is not LOST and version.family != self._family for version in contents.values()):
            raise Finding("a volume has the files of another of the same name", f"{contents}")
        return contents

    def change(self, point, random):
        """Overwrites, replaces or creates some files below the mount point, and syncs them."""
        expect(self._versions.read(point, "a volume"), self.contents, "a volume has changed by itself")
        lost = [name for name, version in self.contents.items() if version is LOST]
        for name in sorted({*random.sample(NAMES, random.randint(1, 4)), *lost}):
            version = self._versions.new(self._family, parent=self.contents.get(name))
            is_in_place = random.random() < 0.3 and version.parent is not None
            with open(point / (name if is_in_place else "new"), "r+b" if is_in_place else "wb", buffering=0) as file:
                file.write(version.data())
                os.fsync(file.fileno())
            if not is_in_place:
                (point / "new").rename(point / name)
            self.contents[name] = version
        directory = os.open(point, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)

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
