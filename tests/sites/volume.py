"""The volume `db` at one site, what it and its snapshots must hold, and how the shared check sees them."""

import os
from pathlib import Path

from operators.check import ABOUT_LOST_FILES, Check
from operators.disks import MARKER_BYTES, Synced
from operators.finding import Finding
from versions import EMPTY, FILE_BYTES, LOST, SIZES

NAMES = [f"file-{number}" for number in range(6)]
CHANGES = ["replace", "replace", "overwrite", "append", "append", "shorten", "empty", "remove"]


def expect(found, expected, signature):
    if found != expected:
        raise Finding(signature, f"found {found}\nexpected {expected}")


def _sync_directory(path):
    directory = os.open(path, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


class Volume:
    def __init__(self, processes, cluster, versions, family):
        self.cluster = self.shell = cluster
        self.note = processes.note
        self.status = cluster.status
        self.check = Check(self)
        # A standby's contents change by themselves.
        self.is_standby = False
        # What the lost files held, by path, in case their disk returns.
        self._before_loss = {}
        self.contents = {}
        self.snapshots = {}
        self._versions = versions
        self._family = family

    def contents_of(self, name):
        with self.cluster.mounted(name, "ro") as point:
            contents = self._versions.read(point, "a volume")
        if any(version not in (LOST, EMPTY) and version.family != self._family for version in contents.values()):
            raise Finding("a volume has the files of another of the same name", f"{contents}")
        return contents

    def change(self, point, random, rewrites_all_lost=True):
        """Changes, removes or creates some files below the mount point, and syncs them."""
        expect(self._versions.read(point, "a volume"), self.contents, "a volume has changed by itself")
        lost = [name for name, version in self.contents.items() if version is LOST and rewrites_all_lost]
        for name in sorted({*random.sample(NAMES, random.randint(1, 4)), *lost}):
            self._change_file(point / name, random.choice(CHANGES), random.randint(16, 400))
        _sync_directory(point)

    def remove(self, name):
        with self.cluster.mounted("db") as point:
            self._change_file(point / name, "remove", 0)
            _sync_directory(point)

    def add_file(self, name):
        with self.cluster.mounted("db") as point:
            self._put(point / name, heir_of=point / name)
            _sync_directory(point)
        return name

    def _change_file(self, file: Path, change: str, step: int) -> None:
        old = self.contents.get(file.name)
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

    def write(self, random, rewrites_all_lost=True):
        with self.cluster.mounted("db") as point:
            self.change(point, random, rewrites_all_lost)

    def _views(self):
        return self.snapshots if self.is_standby else {"db": self.contents, **self.snapshots}

    def synced(self):
        def expected(path, version):
            version = self._before_loss.get(path) if version is LOST else version
            return Synced(None, b"", 0) if version is None else Synced(version, version.data[:MARKER_BYTES], 1)

        views = self._views().items()
        return {f"{view}/{name}": expected(f"{view}/{name}", files[name]) for view, files in views for name in files}

    def read(self):
        return {f"{view}/{name}": found for view in self._views() for name, found in self.contents_of(view).items()}

    def lives_with(self, problem):
        """The story looks after backups and standbys, whose findings are warnings, and it rewrites lost files later."""
        return problem["severity"] == "warning" or problem["code"] in ABOUT_LOST_FILES

    def challenge(self, _):
        """The cluster has one machine, and no redundancy."""
        return False

    def verify(self):
        """Runs the shared check, and learns which files are lost."""
        expected, was_whole = self.synced(), LOST not in self.contents.values()
        found = self.check.run()
        self._before_loss = {path: expected[path].contents for path, version in found.items() if version is LOST}
        for view, files in self._views().items():
            files.update({name: found[f"{view}/{name}"] for name in files})
        if was_whole and LOST in self.contents.values() and self.cluster.run("fsck"):
            raise Finding("fsck calls a volume with lost files clean")

    def go_back_to(self, contents, snapshots):
        """A restore brings back these names. Files and snapshots that have not changed since then must be intact."""
        self.contents = {name: kept if self.contents.get(name) == kept else LOST for name, kept in contents.items()}
        self.snapshots = {name: kept for name, kept in self.snapshots.items() if snapshots.get(name) == kept}
        self._before_loss.clear()
