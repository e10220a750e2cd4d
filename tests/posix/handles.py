"""Makes and opens file handles for handles.rs.

Usage: handles.py name PATH           prints the handle
       handles.py open MOUNT HANDLE   prints a file's text, a directory's path or an error, with the caches dropped
"""

import errno
import os
import stat
import sys

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../oracle"))
import linux


def describe(mount: str, handle: bytes) -> str:
    linux.remount(mount)
    os.chdir(mount)
    try:
        file = linux.open_by_handle(handle, os.O_RDONLY)
    except OSError as error:
        return errno.errorcode[error.errno]
    if stat.S_ISDIR(os.fstat(file).st_mode):
        return os.path.relpath(os.readlink(f"/proc/self/fd/{file}"), mount)
    return os.read(file, 100).decode()


if sys.argv[1] == "name":
    print(linux.name_to_handle(None, sys.argv[2]).hex())
else:
    print(describe(sys.argv[2], bytes.fromhex(sys.argv[3])))
