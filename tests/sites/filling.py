"""Another program fills a storage disk while a job saves files. No call that has succeeded may lose its bytes."""

import contextlib
import errno
import os
import threading
import time

from operators.finding import Finding, attempts
from operators.images import Image

# A mount answers `close` from its buffer only while the pool has more than 2 GiB.
_DISK_SIZE = "8G"
_FILE_BYTES = 100_000
# What the other program leaves: nothing, or a part of the node's reserve that acknowledged writes may use.
_LEFT_BYTES = [0, 0, 700 << 20]
_FULL_SECONDS = 6
_PAUSE_SECONDS = 0.02


def _contents(number):
    return f"{number:09}\n".encode() * (_FILE_BYTES // 10)


def _fill(filler, left_bytes):
    with open(filler, "wb") as file:
        size = 0
        for step in (1 << 30, 64 << 20, 1 << 20, 64 << 10):
            while (space := os.statvfs(filler)).f_bavail * space.f_frsize >= left_bytes + step:
                try:
                    os.posix_fallocate(file.fileno(), size, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    break
                size += step


class Filling:
    def __init__(self, processes, cluster, random):
        self._processes = processes
        self._cluster = cluster
        self._random = random

    def run(self):
        """On volumes of its own, because the story knows every file of `db`."""
        job, deleted = (self._processes.new_path(stem).name for stem in ("job", "deleted"))
        with self._on_own_file_system(self._random.choice(self._cluster.nodes_of_default_pool())) as disk:
            for volume in (job, deleted):
                self._cluster.must("volume", "create", volume)
            with self._cluster.mounted(deleted) as point:
                (point / "0").write_bytes(_contents(0))
            self._cluster.must("volume", "delete", deleted)
            with self._cluster.mounted(job) as point:
                saved = self._save_while_filling(point, disk / "filler")
            self._cluster.must("volume", "undelete", deleted)
            for volume, numbers in ((job, saved), (deleted, [0])):
                self._check(volume, numbers)
                self._cluster.must("volume", "delete", volume, "--now")

    @contextlib.contextmanager
    def _on_own_file_system(self, node):
        """Moves a node's directory to a file system that the test may fill, and back."""
        home = self._cluster.disk(node)
        with Image(self._processes.new_path("shared-disk"), _DISK_SIZE).mounted() as image:
            self._cluster.copy_disk(node, image.point / "data")
            yield image.point
            self._cluster.copy_disk(node, home)
        image.file.unlink()

    def _save_while_filling(self, point, filler):
        """Returns the numbers of the files whose calls have all succeeded."""
        left_bytes, delay = self._random.choice(_LEFT_BYTES), self._random.uniform(2, 4)

        def crowd():
            time.sleep(delay)
            self._processes.note(f"another program fills {filler.parent}, except for {left_bytes} bytes")
            _fill(filler, left_bytes)
            time.sleep(_FULL_SECONDS)
            filler.unlink()

        other = threading.Thread(target=crowd)
        other.start()
        saved, refused = [], 0
        try:
            while other.is_alive():
                number = len(saved) + refused
                if self._save(point, number):
                    saved.append(number)
                else:
                    refused += 1
                time.sleep(_PAUSE_SECONDS)
        finally:
            other.join()
        self._processes.note(f"the job has saved {len(saved)} files, and {refused} were refused")
        last = len(saved) + refused
        if not any(self._save(point, last) for _ in attempts()):
            raise Finding("writes fail although the disk has space again")
        return [*saved, last]

    @staticmethod
    def _save(point, number):
        try:
            (point / str(number)).write_bytes(_contents(number))
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return False
        return True

    def _check(self, volume, numbers):
        with self._cluster.mounted(volume, "ro") as point:
            files = {number: point / str(number) for number in numbers}
            damaged = [n for n, file in files.items() if not file.exists() or file.read_bytes() != _contents(n)]
        if damaged:
            raise Finding("a full disk loses files that were closed without an error", f"{volume}: {damaged}")
