"""Reads everything that a process can see of its root directory."""

import fcntl
import os
import stat

import linux
from results import Attributes, Errno


def tree(root="/"):
    """A dictionary from each path below `root` to its attributes, extended attributes and content."""
    found = {}
    _visit(root, found)
    found = {"/" + path.removeprefix(root).lstrip("/"): node for path, node in found.items()}
    # File systems number their inodes differently, but must agree on which names share one.
    first_names = {}
    for path, node in found.items():
        if isinstance(node["stat"], Attributes):
            node["same file as"] = first_names.setdefault(node["stat"].inode, path)
    return found


def _attempt(function, *arguments):
    try:
        return function(*arguments)
    except OSError as error:
        return Errno.of(error)


def metadata(path):
    node = {"stat": _attempt(lambda: Attributes.of(os.lstat(path)))}
    return node | {"xattrs": _attempt(_extended_attributes, path)}


def _visit(path, found):
    node = found[path] = metadata(path)
    attributes = node["stat"]
    if isinstance(attributes, Errno):
        return
    if stat.S_ISREG(attributes.mode):
        node["content"] = _attempt(read_file, path)
    elif stat.S_ISLNK(attributes.mode):
        node["target"] = _attempt(os.readlink, path)
    elif stat.S_ISDIR(attributes.mode):
        listed = _attempt(entries, path)
        if isinstance(listed, Errno):
            node["entries"] = listed
            return
        node["entries"] = sorted((name, kind) for name, _, kind in listed)
        for name, inode, _ in sorted(listed):
            if name not in (".", ".."):
                child = os.path.join(path, name)
                _visit(child, found)
                found[child]["listed with its inode"] = getattr(found[child]["stat"], "inode", None) == inode


def _extended_attributes(path):
    return {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}


def entries(path, at=None):
    directory, found = os.open(path, os.O_RDONLY | os.O_DIRECTORY, dir_fd=at), []
    try:
        while more := linux.getdents(directory, 32768):
            found += more
        return found
    finally:
        os.close(directory)


def read_file(path, at=None):
    file = os.open(path, os.O_RDONLY | os.O_NONBLOCK, dir_fd=at)
    try:
        return read_all(file)
    finally:
        os.close(file)


def read_all(file):
    data = bytearray()
    while more := os.pread(file, 1 << 18, len(data)):
        data += more
    return bytes(data)


def descriptor(file):
    """The state of an open regular file, or None for any other descriptor."""
    flags = fcntl.fcntl(file, fcntl.F_GETFL)
    if flags & os.O_PATH:
        return None
    # The read comes first, because `fstat` refreshes the kernel's size and pages.
    data = _attempt(read_all, file)
    attributes = _attempt(lambda: Attributes.of(os.fstat(file)))
    if isinstance(attributes, Attributes) and not stat.S_ISREG(attributes.mode):
        return None
    return {"stat": attributes, "content": data}
