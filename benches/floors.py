#!/usr/bin/env python3
"""floors - what a random 4 KiB read and a synced 4 KiB append cost in Holdfast, and in a bare program.

Both systems run on the hosts of the race (race/holdfast.sh), and take turns. A figure is the median of the rounds. It
covers all threads of the system's servers and mount, and neither the caller nor the kernel's threads. A wake-up is a
voluntary context switch. Run it as root; it needs perf.
"""

import argparse
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

sys.dont_write_bytecode = True
import usage

BLOCK = 4096
DATA_MIB = 256
BLOCKS = DATA_MIB * 2**20 // BLOCK
# Operations before the first round, which open the connections and reach every chunk.
WARM_UP = 500
HOSTS = Path(__file__).resolve().parent / "race" / "holdfast.sh"
FIGURES = ("µs", "µs of CPU", "wake-ups", "preemptions", "system calls")


def block(number: int) -> bytes:
    return number.to_bytes(8, "little") * (BLOCK // 8)


def write_data(path: Path) -> None:
    with path.open("wb", buffering=2**20) as file:
        file.writelines(map(block, range(BLOCKS)))
        file.flush()
        os.fsync(file.fileno())


def reader(mount: Path) -> Callable[[], None]:
    """Reads and checks another block at each call, so that no cache has it."""
    descriptor = os.open(mount / "data", os.O_RDONLY)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    numbers = random.Random(1).sample(range(BLOCKS), BLOCKS)

    def read() -> None:
        number = numbers.pop()
        if os.pread(descriptor, BLOCK, number * BLOCK) != block(number):
            raise SystemExit(f"block {number} of {mount}/data is wrong")

    return read


def appender(mount: Path) -> Callable[[], None]:
    descriptor = os.open(mount / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    record = os.urandom(BLOCK)

    def append() -> None:
        os.write(descriptor, record)
        os.fdatasync(descriptor)

    return append


def switches(pids: list[int]) -> dict[Path, tuple[int, int]]:
    """The voluntary and the involuntary context switches of each thread."""
    found = {}
    for pid in pids:
        for status in Path(f"/proc/{pid}/task").glob("*/status"):
            with suppress(*usage.GONE):
                fields = dict(line.split(":", 1) for line in status.read_text().splitlines())
                found[status] = int(fields["voluntary_ctxt_switches"]), int(fields["nonvoluntary_ctxt_switches"])
    return found


@contextmanager
def system_calls(pids: list[int], counts: list[int]) -> Iterator[None]:
    """Appends the number of system calls that the processes make meanwhile to `counts`."""
    commands, command = os.pipe()
    acknowledged, acknowledge = os.pipe()
    options = ["-x,", "-e", "raw_syscalls:sys_enter", "--delay=-1", f"--control=fd:{commands},{acknowledge}"]
    # perf ends with `cat`, which ends with its input.
    perf = subprocess.Popen(
        ["perf", "stat", *options, "-p", ",".join(map(str, pids)), "cat"],
        pass_fds=(commands, acknowledge), stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )
    os.close(acknowledge)

    def tell(word: bytes) -> None:
        os.write(command, word)
        if not os.read(acknowledged, 16):
            raise SystemExit(f"perf cannot count system calls: {perf.communicate()[1]}")

    tell(b"enable\n")
    yield
    tell(b"disable\n")
    counts.extend(int(line.split(",")[0]) for line in perf.communicate()[1].splitlines() if "sys_enter" in line)
    for descriptor in (commands, command, acknowledged):
        os.close(descriptor)


def measure(program: str, operation: Callable[[], None], count: int) -> list[float]:
    """FIGURES, for one operation."""
    pids = usage.processes(program)
    calls: list[int] = []
    with system_calls(pids, calls):
        before, cpu_before, start = switches(pids), usage.cpu_seconds(pids), time.monotonic()
        for _ in range(count):
            operation()
        took, cpu, after = time.monotonic() - start, usage.cpu_since(cpu_before, pids), switches(pids)
    switched = [sum(now[kind] - before.get(thread, (0, 0))[kind] for thread, now in after.items()) for kind in (0, 1)]
    return [total / count for total in (took * 1e6, cpu * 1e6, *switched, *calls)]


def start_holdfast(lab: Path) -> Path:
    """Makes the hosts too. Returns a new mount, which has nothing of `data` in its cache."""
    mount = lab / "mnt"
    mount.mkdir()
    environment = {**os.environ, "LAB": str(lab), "HOLDFAST": str(lab / "holdfast"), "MOUNT_HOST": "4"}
    log_path = lab / "holdfast.log"

    def run(command: str) -> None:
        with log_path.open("a") as log:
            if subprocess.run([HOSTS, command], env=environment, stdout=log, stderr=log, check=False).returncode:
                raise SystemExit(f"{HOSTS} {command} failed:\n{log_path.read_text()}")

    run("start")
    run("mount")
    write_data(mount / "data")
    subprocess.run(["umount", mount], check=True)
    run("mount")
    return mount


def start_floor(lab: Path) -> Path:
    mount = lab / "floor-mnt"
    mount.mkdir()
    write_data(lab / "data")
    first, second, third = (f"10.77.0.{host}:7000" for host in (1, 2, 3))
    for host, role, *arguments in (
        ("3", "serve", third), ("2", "serve", second), ("1", "serve", first, second, third),
        ("4", "mount", first, str(mount)),
    ):
        command = ["nsenter", f"--net=/run/netns/host-{host}", str(lab / "floor"), role, str(lab), *arguments]
        output = subprocess.Popen(command, stdout=subprocess.PIPE).stdout
        if not output or not output.readline():
            raise SystemExit(f"the floor did not start on host {host}")
    return mount


def compare(lab: Path, operations: int, rounds: int) -> None:
    """The first process of the namespaces. All others end with it."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    mounts = {"holdfast": start_holdfast(lab), "floor": start_floor(lab)}
    print(f"| operation | system | {' | '.join(FIGURES)} |\n| --- | --- |{' ---: |' * len(FIGURES)}")
    for name, prepare in (("random read", reader), ("synced append", appender)):
        calls = {program: prepare(mount) for program, mount in mounts.items()}
        samples = defaultdict(list)
        for operation in list(calls.values()) * WARM_UP:
            operation()
        for program, operation in list(calls.items()) * rounds:
            samples[program].append(measure(program, operation, operations))
        floor, ours = ([statistics.median(column) for column in zip(*samples[program], strict=True)]
                       for program in ("floor", "holdfast"))
        ratios = [f"{mine / least:.2f}" if least >= 0.5 else "–" for mine, least in zip(ours, floor, strict=True)]
        for system, figures in (("floor", floor), ("Holdfast", ours)):
            print(f"| {name} | {system} | {' | '.join(f'{figure:,.1f}' for figure in figures)} |")
        print(f"| {name} | ratio | {' | '.join(ratios)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("holdfast", type=Path, help="the holdfast binary")
    parser.add_argument("floor", type=Path, help="the binary of src/bin/floor")
    parser.add_argument("--operations", type=int, default=3000, help="in each round (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--data-under", type=Path, default=Path("/var/tmp"), metavar="DIR",
                        help="a directory on the disk to measure, with 3 GiB free (default: %(default)s)")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        compare(arguments.inside, arguments.operations, arguments.rounds)
        return
    if min(arguments.operations, arguments.rounds) < 1 or arguments.operations * arguments.rounds > BLOCKS - WARM_UP:
        parser.error(f"--operations times --rounds must be 1 to {BLOCKS - WARM_UP}, because each block is read once")
    if os.geteuid() != 0 or not shutil.which("perf"):
        parser.error("run it as root, with perf installed (Debian: linux-perf)")
    if not arguments.data_under.is_dir():
        parser.error(f"{arguments.data_under} is not a directory")
    # Unwinding ends the namespaces and removes the data.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="floors-", dir=arguments.data_under.resolve()) as lab:
        for name, program in (("holdfast", arguments.holdfast), ("floor", arguments.floor)):
            if not program.is_file():
                parser.error(f"{program} does not exist; `cargo xtask bench --floors` builds it")
            # A system's processes are found by the name of their program.
            shutil.copy(program, Path(lab, name))
        unshare = ["unshare", "--mount", "--net", "--ipc", "--pid", "--kill-child", "--mount-proc"]
        inside = subprocess.run([*unshare, sys.executable, *sys.argv, "--inside", lab], check=False)
    sys.exit(inside.returncode)


if __name__ == "__main__":
    main()
