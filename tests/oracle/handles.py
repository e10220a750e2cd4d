"""The file handles of one side of the comparison. All its processes share them, so a handle goes from host to host."""

import mmap
import struct

import linux

SLOTS = 4
_SLOT = struct.Struct(f"{linux.HANDLE_BYTES}sI")


class Handles:
    """A table in memory that the agents inherit."""

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, SLOTS * _SLOT.size)

    def put(self, slot: int, handle: bytes, mode: int = 0) -> None:
        """Only the reference records the file's mode, because that takes another system call."""
        _SLOT.pack_into(self._memory, slot * _SLOT.size, handle, mode)

    def handle(self, slot: int) -> bytes:
        return _SLOT.unpack_from(self._memory, slot * _SLOT.size)[0]

    def modes(self) -> dict[int, int]:
        """The mode that the file of each full slot had."""
        return {slot: mode for slot, (_, mode) in enumerate(_SLOT.iter_unpack(self._memory)) if mode}
