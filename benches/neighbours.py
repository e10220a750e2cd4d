#!/usr/bin/env python3
"""neighbours - a database's synced appends beside another volume's write flood or `rm -rf`.

Starts two clusters on loopback. The neighbour works on the database's cluster, and as a control on the other one, which
shares only this machine. The cases take turns, in changing order. Prints the medians of the rounds.
The flood also runs alone, which shows how much of its speed it keeps beside the database.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from backup import MIB, running

BLOCK = b"x" * 4096
PAUSE = 0.002
FLOOD_FILE_MIB = 512
FILES_PER_DIRECTORY = 1000
# The time that a neighbour's effect takes to begin, and to pass.
LEAD = 1
REST = 4


def cluster(program: str, folder: Path, volumes: list[str], stack: ExitStack) -> list[Path]:
    """Runs three metadata servers and three storage nodes, and mounts new volumes. Returns the mount points."""
    subprocess.run([program, "init", folder], check=True, stdout=subprocess.DEVNULL)
    for config in sorted(folder.glob("*-[0-9]/config.toml")):
        role = config.parent.name.partition("-")[0]
        server = stack.enter_context(subprocess.Popen([program, role, "--config", config], stdout=subprocess.DEVNULL))
        stack.callback(server.terminate)
    file = folder / "cluster.toml"
    deadline = time.monotonic() + 60
    while subprocess.run([program, "admin", "--cluster", file, "status"], check=False, capture_output=True).returncode:
        if time.monotonic() > deadline:
            raise SystemExit("the cluster did not become healthy")
        time.sleep(0.2)
    for volume in volumes:
        subprocess.run([program, "admin", "--cluster", file, "volume", "create", volume], check=True, capture_output=True)
        (folder / volume).mkdir()
        stack.enter_context(running(program, "mount", "--cluster", file, volume, folder / volume))
    return [folder / volume for volume in volumes]


def sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def flood(mount: Path, seconds: float) -> str:
    block, count, begun = os.urandom(MIB), 0, time.monotonic()
    with open(mount / "large", "wb", buffering=0) as file:
        while time.monotonic() < begun + seconds:
            os.pwrite(file.fileno(), block, count % FLOOD_FILE_MIB * MIB)
            count += 1
        os.fsync(file.fileno())
    return f"{count * MIB / 1e6 / (time.monotonic() - begun):.0f} MB/s"


def fill(mount: Path, files: int) -> None:
    for number in range(files):
        folder = mount / "tree" / str(number // FILES_PER_DIRECTORY)
        if number % FILES_PER_DIRECTORY == 0:
            folder.mkdir(parents=True)
        (folder / str(number)).write_bytes(BLOCK)
    sync(mount)


def remove(mount: Path, files: int) -> str:
    begun = time.monotonic()
    shutil.rmtree(mount / "tree")
    sync(mount)
    return f"{files / (time.monotonic() - begun):.0f} files/s"


def append(mount: Path, goes_on: Callable[[], bool]) -> list[float]:
    """The sorted times of the appends, in milliseconds."""
    times: list[float] = []
    with open(mount / "log", "ab", buffering=0) as file:
        while not times or goes_on():
            begun = time.perf_counter()
            file.write(BLOCK)
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - begun) * 1000)
            time.sleep(PAUSE)
    return sorted(times)


def measure(
    pool: ProcessPoolExecutor, arguments: argparse.Namespace, database: Path, work: str, mount: Path
) -> tuple[list[float], str]:
    """The times of the appends beside one kind of work, and the speed of that work."""
    neighbour: Future[str]
    if work == "lone flood":
        return [], flood(mount, LEAD + arguments.seconds)
    if work == "rm -rf":
        fill(mount, arguments.files)
        time.sleep(REST)
        neighbour = pool.submit(remove, mount, arguments.files)
        return append(database, lambda: not neighbour.done()), neighbour.result()
    neighbour = pool.submit(flood, mount, LEAD + arguments.seconds) if work == "flood" else pool.submit(str)
    # A database that is already at work when its neighbour begins.
    start = time.monotonic()
    append(database, lambda: time.monotonic() < start + LEAD)
    return append(database, lambda: time.monotonic() < start + LEAD + arguments.seconds), neighbour.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="an optimized holdfast binary")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=6, help="how long the appends beside a flood last")
    parser.add_argument("--files", type=int, default=20_000, help="how many files `rm -rf` removes; 0 leaves it out")
    parser.add_argument("--data-under", help="the directory for the clusters' data")
    arguments = parser.parse_args()
    os.environ["HOLDFAST_LOG"] = "error"
    results = defaultdict(list)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.data_under)))
        database, same = cluster(arguments.program, folder / "first", ["database", "neighbour"], stack)
        (separate,) = cluster(arguments.program, folder / "second", ["neighbour"], stack)
        pool = stack.enter_context(ProcessPoolExecutor(1))
        cases = [("none", "none", same), ("flood, without the database", "lone flood", same)]
        for work in ["flood", "rm -rf"] if arguments.files else ["flood"]:
            cases += [(f"{work}, same cluster", work, same), (f"{work}, separate cluster", work, separate)]
        for number in range(arguments.rounds):
            for name, work, mount in cases[:: -1 if number % 2 else 1]:
                results[name].append(measure(pool, arguments, database, work, mount))
                time.sleep(REST)
    print("| neighbour | appends | median, ms | p99, ms | the neighbour's rounds |")
    print("| --- | ---: | ---: | ---: | --- |")
    for name, rounds in results.items():
        count = statistics.median(len(times) for times, _ in rounds)
        speeds = ", ".join(speed for _, speed in rounds if speed)
        if not count:
            print(f"| {name} | 0 | | | {speeds} |")
            continue
        median, p99 = (statistics.median(times[len(times) * rank // 100] for times, _ in rounds) for rank in (50, 99))
        print(f"| {name} | {count:.0f} | {median:.1f} | {p99:.1f} | {speeds} |")


if __name__ == "__main__":
    main()
