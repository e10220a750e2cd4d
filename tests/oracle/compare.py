"""Compares a mount's result with ext4's."""

import time
from collections import deque
from typing import NamedTuple

import rules
from results import CLOCK_NS_MIN, Attributes, Errno, Finding


class Difference(NamedTuple):
    # The same for similar differences: it has no path or number.
    kind: str
    text: str

    def as_finding(self, what):
        return Finding(f"{what}: {self.kind}", self.text)


def difference(found, expected, blocks=False):
    """The first difference between two results, or None."""
    if isinstance(found, Errno) or isinstance(expected, Errno):
        outcomes = [result if isinstance(result, Errno) else "success" for result in (found, expected)]
        kind = "{} instead of {}".format(*outcomes)
        return None if outcomes[0] == outcomes[1] else Difference(kind, kind)
    if type(found) is type(expected):
        if isinstance(found, Attributes):
            return _of_attributes(found, expected, blocks)
        if isinstance(found, dict):
            return _of_dictionaries(found, expected, blocks)
        if isinstance(found, bytes):
            return _of_bytes(found, expected)
    return None if found == expected else Difference("differs", f"{found!r:.300} instead of {expected!r:.300}")


def _of_dictionaries(found, expected, blocks):
    for key in expected | found:
        if key in found and key in expected:
            inner = difference(found[key], expected[key], blocks)
        else:
            inner = Difference(*["missing" if key in expected else "unexpected"] * 2)
        if inner:
            is_field = not key.startswith(("/", "fd ", "process "))
            return Difference(f"{key} {inner.kind}" if is_field else inner.kind, f"{key!a:.60}: {inner.text}")
    return None


def _of_bytes(found, expected):
    if found == expected:
        return None
    if len(found) != len(expected):
        return Difference("length", f"{len(found)} bytes instead of {len(expected)}")
    page = next(at for at in range(0, len(found), 4096) if found[at : at + 4096] != expected[at : at + 4096])
    at = next(at for at in range(page, len(found)) if found[at] != expected[at])
    return Difference("bytes", f"at byte {at}, {found[at : at + 8].hex()} instead of {expected[at : at + 8].hex()}")


def _of_attributes(found, expected, blocks):
    fields = ["mode", "links", "owner", "group", "size", "device"]
    if not rules.pipes_keep_their_times(expected):
        # Two clocks never agree. `Clocks` checks the order of their readings.
        if min(found.mtime, expected.mtime) < CLOCK_NS_MIN:
            fields.append("mtime")
        if not rules.reads_may_not_set_the_access_time(found, expected):
            fields.append("atime")
    if blocks and not rules.ext4_counts_more_blocks(found, expected):
        fields.append("blocks")
    for name in fields:
        values = [getattr(attributes, name) for attributes in (found, expected)]
        if values[0] != values[1]:
            shown = map(oct, values) if name == "mode" else values
            return Difference(name, "{} {} instead of {}".format(name, *shown))
    return None


def check_write_order(writes):
    """No write may get an earlier mtime than one that returned before it began."""
    returned, newest = deque(sorted(writes, key=lambda write: write.ended)), 0
    for write in sorted(writes, key=lambda write: write.began):
        while returned[0].ended < write.began:
            newest = max(newest, returned.popleft().result["written"].mtime)
        _check_not_older(write.result["written"], newest)


def _check_not_older(written, newest_mtime):
    if written.mtime < newest_mtime:
        raise Finding("times: a later write has an earlier mtime", f"by {(newest_mtime - written.mtime) / 1e6:.3f} ms")


class Clocks:
    """Checks the times that the mounts take from a clock, over calls that do not overlap."""

    def __init__(self):
        self._newest_mtime = 0
        self._ctimes = {}

    def check(self, result, mount_options):
        if isinstance(result, Attributes):
            self._check_attributes(result)
        elif isinstance(result, dict):
            if "written" in result and not rules.the_kernel_stamps_cached_writes(mount_options):
                _check_not_older(result["written"], self._newest_mtime)
            for value in result.values():
                self.check(value, mount_options)

    def _check_attributes(self, file):
        ahead = file.mtime - time.time_ns()
        if ahead > 0:
            raise Finding("times: an mtime is in the future", f"by {ahead / 1e6:.3f} ms")
        back = self._ctimes.get(file.inode, 0) - file.ctime
        if back > 0:
            raise Finding("times: a ctime goes back", f"that of inode {file.inode}, by {back / 1e6:.3f} ms")
        self._ctimes[file.inode] = file.ctime
        self._newest_mtime = max(self._newest_mtime, file.mtime)
