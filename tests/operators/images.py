"""ext4 images on loop devices, and a search of their raw bytes."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

from operators.disks import markers_in


class Image:
    def __init__(self, point: Path, size: str, can_encrypt: bool = True) -> None:
        self.point = point
        self.file = point.with_suffix(".img")
        point.mkdir()
        subprocess.run(["truncate", f"--size={size}", self.file], check=True)
        features = "encrypt" if can_encrypt else "^encrypt"
        lazy = "lazy_itable_init=1,lazy_journal_init=1"
        subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", "-O", features, "-E", lazy, self.file], check=True)

    def _mount(self) -> None:
        subprocess.run(["mount", "-o", "loop,noinit_itable", self.file, self.point], check=True)

    @contextlib.contextmanager
    def mounted(self) -> Iterator["Image"]:
        self._mount()
        try:
            yield self
        finally:
            subprocess.run(["umount", "--lazy", self.point], check=False)

    def reboot(self) -> None:
        """Makes the kernel forget its keys."""
        subprocess.run(["umount", self.point], check=True)
        self._mount()

    def search(self, markers: set[bytes]) -> set[bytes]:
        """The markers that a thief would find, also in free blocks and in the journal."""
        subprocess.run(["sync", "--file-system", self.point], check=True)
        return markers_in(self.file, markers)
