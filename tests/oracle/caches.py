"""The feature `caches`: each host has a disk cache that outlives its mounts, and whose files are damaged between calls.

The rule: no result differs from ext4's. All volumes of a run share a host's cache, so old entries are there too.
"""

import contextlib
import os
import random
import shutil

import linux


def directory_of(cluster, host):
    return cluster.directory / f"cache-{host}"


def damage(lockstep, host, seed):
    """Damages some of the newest files of a host's cache, or deletes all."""
    source = random.Random(seed)
    root = directory_of(lockstep.volume.cluster, host)
    ages = {}
    for directory, _, names in os.walk(root):
        for path in (os.path.join(directory, name) for name in names):
            # The mount may replace an entry at any time.
            with contextlib.suppress(FileNotFoundError):
                ages[path] = -os.stat(path).st_mtime_ns
    files = sorted(ages, key=ages.get)[:16]
    if source.random() < 0.1:
        shutil.rmtree(root, ignore_errors=True)
        return
    for path in [path for path in files if source.random() < 0.6]:
        with contextlib.suppress(FileNotFoundError):
            _damage_file(source, path, source.choice(files))


def _damage_file(source, path, other):
    with open(path, "r+b", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        # An entry's header is at its start, and its blocks follow after a page.
        at = source.choice([source.randrange(64), source.randrange(size + 1), max(0, size - 1)])
        match source.choice(["flip", "flip", "tear", "truncate", "exchange", "delete"]):
            case "flip":
                os.pwrite(file.fileno(), bytes(byte ^ 1 << source.randrange(8) for byte in os.pread(file.fileno(), 1, at)), at)
            case "tear":
                os.pwrite(file.fileno(), bytes(512), at - at % 512)
            case "truncate":
                file.truncate(at)
            case "exchange":
                linux.rename(None, path, None, other, linux.RENAME["EXCHANGE"])
            case _:
                os.unlink(path)
