#!/usr/bin/env python3
"""usage - the CPU time and memory of a file system's processes.

As a program, it prints their footprint as JSON. `fsbench.py --processes` imports it. It sees every process in /proc,
so run it in a PID namespace that holds only the system under test.
"""

import argparse
import json
import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

# What reading about a process raises after it has exited.
GONE = (FileNotFoundError, ProcessLookupError)


def processes(pattern: str) -> list[int]:
    """The processes whose executable's name starts with a match of `pattern`."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(*GONE):
            if re.match(pattern, Path(f"/proc/{name}/exe").readlink().name):
                found.append(int(name))
    return found


def mount_processes(pids: list[int]) -> list[int]:
    """Those that have the FUSE device open, and their parents among `pids`. Holdfast's supervisor is such a parent."""
    workers = set(filter(has_fuse_open, pids))
    parents = set()
    for pid in workers:
        with suppress(*GONE):
            parents.add(int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1]))
    return [pid for pid in pids if pid in workers | parents]


def has_fuse_open(pid: int) -> bool:
    with suppress(*GONE):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(*GONE):
                if descriptor.readlink() == Path("/dev/fuse"):
                    return True
    return False


def memory_mib(pids: Iterable[int], field: str = "Rss") -> float:
    """`Rss` counts a shared page in each process that maps it. `Pss` divides it among them."""
    kib = 0
    for pid in pids:
        with suppress(*GONE):
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            kib += sum(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))
    return kib / 1024


def cpu_seconds(pids: Iterable[int]) -> dict[int, float]:
    """User and system time of each process, with that of its threads that have ended."""
    seconds = {}
    for pid in pids:
        # The clock that clock_getcpuclockid(3) returns. It counts nanoseconds, where /proc counts ticks of 10 ms.
        with suppress(OSError):
            seconds[pid] = time.clock_gettime(~pid << 3 | 2)
    return seconds


def cpu_since(before: dict[int, float], pids: Iterable[int]) -> float:
    """CPU seconds since `before`. A process that has exited meanwhile is not counted."""
    return sum(seconds - before.get(pid, 0) for pid, seconds in cpu_seconds(pids).items())


def footprint(pattern: str, seconds: float) -> dict[str, float]:
    """CPU use during the next `seconds`, unless that is 0, and memory at their end."""
    everyone = processes(pattern)
    if not everyone:
        raise SystemExit(f"no process runs a program that matches {pattern!r}")
    mounts = mount_processes(everyone)
    figures = {}
    if seconds:
        before, start = cpu_seconds(everyone), time.monotonic()
        time.sleep(seconds)
        for name, pids in (("servers", set(everyone) - set(mounts)), ("mounts", set(mounts))):
            figures[f"{name}, % of a core"] = 100 * cpu_since(before, pids) / (time.monotonic() - start)
    for field in ("Rss", "Pss"):
        figures[f"mounts, MiB {field.upper()}"] = memory_mib(mounts, field)
        figures[f"all processes, MiB {field.upper()}"] = memory_mib(everyone, field)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pattern", help="a regular expression for the start of the executables' names")
    parser.add_argument("moment", help="the name under which the figures are printed")
    parser.add_argument("--seconds", type=float, default=0, help="measure CPU use for this long first")
    arguments = parser.parse_args()
    print(json.dumps({arguments.moment: footprint(arguments.pattern, arguments.seconds)}))


if __name__ == "__main__":
    main()
