"""The bytes that programs write: patterns, records, executables and ACLs."""

import platform
import random
import re
import struct

# A prime, so that a block at a wrong offset differs from the right one.
_PERIOD = 1021
_NO_ZEROS = bytes([1, *range(1, 256)])

_BASE = 0x400000
_HEADERS_BYTES = 64 + 56
# Far from the code, so that it is another page.
_TAG_OFFSET = 0x20000
TAG_BYTES = 8

# do write(1, tag, 8); while (read(0, stack, 1) > 0); exit(0);
_MACHINE, _CODE = {
    "x86_64": (
        62,
        bytes.fromhex(
            "b801000000 bf01000000 be00004200 ba08000000 0f05"
            "31c0 31ff 4889e6 ba01000000 0f05"
            "85c0 7fd8"
            "b83c000000 31ff 0f05"
        ),
    ),
    "aarch64": (
        183,
        struct.pack(
            "<15I",
            *(0xD2800020, 0xD2A00841, 0xD2800102, 0xD2800808, 0xD4000001),
            *(0xD2800000, 0x910003E1, 0xD2800022, 0xD28007E8, 0xD4000001),
            *(0xF100001F, 0x54FFFEAC),
            *(0xD2800000, 0xD2800BA8, 0xD4000001),
        ),
    ),
}[platform.machine()]


def pattern(tag, size):
    """Bytes that identify one write. None is zero, so a hole never looks like data."""
    period = random.Random(tag).randbytes(_PERIOD).translate(_NO_ZEROS)
    return (period * (size // _PERIOD + 1))[:size]


def record(label, size):
    """Bytes that can be found again among others, even beside a torn record."""
    return f"<{label}>".encode().ljust(size - 1, label[0].encode()) + b"\n"


def whole_records(data, sizes):
    """The labels of the intact records, in their order. `sizes` has the size for each label."""
    starts = ((match[1].decode(), match.start()) for match in re.finditer(rb"<([\w-]+)>", data))
    return [label for label, at in starts if label in sizes and data.startswith(record(label, sizes[label]), at)]


def executable(tag):
    """A static program that prints its tag at the start and for each byte of its input."""
    size = _TAG_OFFSET + TAG_BYTES
    header = struct.pack(
        "<4s5B7xHHIQQQIHHHHHH",
        b"\x7fELF",
        2,
        1,
        1,
        0,
        0,
        2,
        _MACHINE,
        1,
        _BASE + _HEADERS_BYTES,
        64,
        0,
        0,
        64,
        56,
        1,
        0,
        0,
        0,
    )
    segment = struct.pack("<IIQQQQQQ", 1, 5, 0, _BASE, _BASE, size, size, 0x10000)
    return (header + segment + _CODE).ljust(_TAG_OFFSET, b"\0") + pattern(tag, TAG_BYTES)


def is_damaged_executable(data):
    """Whether the kernel might run these bytes although `executable` did not make them."""
    intact = len(data) >= _TAG_OFFSET + TAG_BYTES and data[:_TAG_OFFSET] == executable(0)[:_TAG_OFFSET]
    return data.startswith((b"\x7fELF", b"#!")) and not intact


def acl(text):
    """The attribute value of an ACL such as "u::6,u:1000:4,g::0,m::4,o::0"."""
    tags = {"u": (1, 2), "g": (4, 8), "m": (16,), "o": (32,)}
    value = struct.pack("<I", 2)
    for entry in text.split(","):
        kind, who, rights = entry.split(":")
        value += struct.pack("<HHi", tags[kind][bool(who)], int(rights), int(who or -1))
    return value
