"""The disks that the test has destroyed or taken away, and the files that each had.

The test searches a disk's bytes, so it trusts none of the product's records. It may also find bytes that the product
has already freed. That can excuse a loss wrongly, but never reports a false one.
"""

import errno
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

_READ_BYTES = 4 << 20
MARKER_BYTES = 32


@dataclass(frozen=True)
class Synced:
    """A file that a program has synced."""

    # Equals what a read must return. `None` if a restore has left that open.
    contents: object
    # Its first bytes, which no unrelated file has.
    marker: bytes
    # 0 if the operator has dropped the contents on purpose.
    replicas: int


def _pieces(file: Path) -> Iterator[bytes]:
    """The data of a sparse file. The pieces overlap, so that each marker lies within one."""
    with open(file, "rb", buffering=0) as opened:
        end = 0
        while True:
            try:
                start = os.lseek(opened.fileno(), end, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise
                return
            end = min(os.lseek(opened.fileno(), start, os.SEEK_HOLE), start + _READ_BYTES)
            yield os.pread(opened.fileno(), end - start + MARKER_BYTES, start)


def markers_in(file: Path, markers: set[bytes]) -> set[bytes]:
    found: set[bytes] = set()
    for piece in _pieces(file):
        # Most of a journal is zeros.
        if piece != bytes(len(piece)):
            found.update(marker for marker in markers - found if marker in piece)
    return found


def _search(directory: Path, markers: set[bytes]) -> set[bytes]:
    return {marker for file in filter(Path.is_file, directory.rglob("*")) for marker in markers_in(file, markers)}


class GoneDisks:
    def __init__(self) -> None:
        self._markers: dict[object, set[bytes]] = {}

    def __bool__(self) -> bool:
        return bool(self._markers)

    def add(self, directory: Path, files: Iterable[Synced]) -> object:
        """Records a disk that no process uses any more. Returns the ticket for `bring_back`."""
        ticket = object()
        self._markers[ticket] = _search(directory, {file.marker for file in files})
        return ticket

    def add_without_files(self) -> None:
        self._markers[object()] = set()

    def bring_back(self, ticket: object) -> None:
        self._markers.pop(ticket, None)

    def excuse(self, file: Synced) -> bool:
        """Whether as many disks with this file are gone as it has replicas."""
        return sum(file.marker in had for had in self._markers.values()) >= file.replicas

    def keep_only(self, lost: Iterable[Synced]) -> None:
        """All other files have been read since, so the disks that are gone no longer explain their loss."""
        markers = {file.marker for file in lost}
        self._markers = {ticket: had & markers for ticket, had in self._markers.items() if had & markers}
