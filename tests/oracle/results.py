"""What calls return, and what the tester reports."""

import contextlib
import errno
import stat
from typing import NamedTuple

# Programs set only earlier times. A later one comes from a clock.
CLOCK_NS_MIN = 1_300_000_000 * 10**9


class Errno(str):
    """A failed call, as the name of its error."""

    @classmethod
    def of(cls, error):
        return cls("EOPNOTSUPP" if error.errno == errno.EOPNOTSUPP else errno.errorcode[error.errno])


class Attributes(NamedTuple):
    mode: int
    links: int
    owner: int
    group: int
    size: int
    device: int
    atime: int
    mtime: int
    ctime: int
    inode: int
    blocks: int

    @classmethod
    def of(cls, seen):
        assert seen.st_ino < 1 << 53, f"inode number {seen.st_ino} is not exact as a double"
        # POSIX leaves the size of a directory open.
        size = 0 if stat.S_ISDIR(seen.st_mode) else seen.st_size
        identity = (seen.st_mode, seen.st_nlink, seen.st_uid, seen.st_gid, size, seen.st_rdev)
        return cls(*identity, seen.st_atime_ns, seen.st_mtime_ns, seen.st_ctime_ns, seen.st_ino, seen.st_blocks)


class Timed(NamedTuple):
    """A call's result, and when the call ran on the monotonic clock."""

    result: object
    began: float
    ended: float


class Finding(Exception):
    """A fault of the product. Findings with one signature probably have one cause."""

    def __init__(self, signature, detail):
        super().__init__(signature if signature.endswith(detail) else f"{signature}: {detail}")
        self.signature = signature
        self.detail = detail
        # The index of the program's step that failed.
        self.position = None


@contextlib.contextmanager
def findings_of(what):
    """Puts `what` before the signature of a Finding."""
    try:
        yield
    except Finding as finding:
        raise Finding(f"{what}: {finding.signature}", finding.detail) from None
