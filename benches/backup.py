#!/usr/bin/env python3
"""backup - Holdfast's backups beside restic's, of the same volume and to the same local disk.

Starts three metadata servers and three storage nodes on loopback. restic reads from a new mount and restores into
one. Both tools encrypt and compress. They take turns, in changing order, and every restore is compared with its
source. CPU time is that of the tool, its mount and the servers. Exits with 1 if a row misses its goal.
"""

import argparse
import hashlib
import os
import random
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import usage

MIB = 1 << 20
LARGE_FILES = 4
SMALL_FILE_BYTES = 4096
FILES_PER_DIRECTORY = 1000
PAGE_BYTES = 8192
TOOLS = ("holdfast", "restic")
# restic's restore is stopped once it has taken this many times as long as Holdfast's, and at least a minute.
PATIENCE = 2
# How many times as fast as restic a row must be. The others have no goal.
GOALS = {
    "large files, first backup": 1,
    "large files, restore": 1,
    "small files, first backup": 1,
    "small files, restore": 1,
    "database, 1 % in 4 ranges": 10,
}


class Cost(NamedTuple):
    elapsed: float
    cpu: float
    is_stopped: bool


def content(length: int) -> bytes:
    """Bytes that compress to about half, and never repeat."""
    return os.urandom(length // 2).hex().encode()


def digest(root: Path) -> str:
    """A hash of the names and contents of all files."""
    total = hashlib.sha256()
    for path in sorted(path for path in root.rglob("*") if path.is_file()):
        with path.open("rb") as file:
            total.update(bytes(path.relative_to(root)) + hashlib.file_digest(file, "sha256").digest())
    return total.hexdigest()


@contextmanager
def running(*command: str | Path) -> Iterator[int]:
    """Runs a server or a mount from when it is ready. Yields its process id."""
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            if process.stdout is None or not any(line.startswith(b"ready") for line in process.stdout):
                raise SystemExit(f"did not start: {command}")
            yield process.pid
        finally:
            process.terminate()


class Bench:
    """A cluster, a repository for each tool, and the costs so far."""

    def __init__(self, program: str, work: Path, stack: ExitStack) -> None:
        self.program, self.work = program, work
        self.costs: dict[str, dict[str, list[Cost]]] = defaultdict(lambda: defaultdict(list))
        secret = os.urandom(16).hex()
        os.environ.update(
            HOLDFAST_CLUSTER=str(work / "cluster/cluster.toml"),
            HOLDFAST_LOG="error",
            HOLDFAST_BACKUP_KEY=secret,
            RESTIC_PASSWORD=secret,
            RESTIC_REPOSITORY=str(work / "restic"),
            RESTIC_CACHE_DIR=str(work / "restic-cache"),
        )
        (work / "mnt").mkdir()
        subprocess.run([program, "init", work / "cluster"], check=True, stdout=subprocess.DEVNULL)
        self.servers = []
        for config in sorted((work / "cluster").glob("*-[0-9]/config.toml")):
            role = config.parent.name.partition("-")[0]
            server = stack.enter_context(subprocess.Popen([program, role, "--config", config], stdout=subprocess.DEVNULL))
            stack.callback(server.terminate)
            self.servers.append(server.pid)
        deadline = time.monotonic() + 60
        while subprocess.run([program, "admin", "status"], check=False, capture_output=True).returncode:
            if time.monotonic() > deadline:
                raise SystemExit("the cluster did not become healthy")
            time.sleep(0.2)

    def admin(self, *words: str | Path) -> None:
        ended = subprocess.run([self.program, "admin", *words], check=False, capture_output=True, text=True)
        if ended.returncode:
            raise SystemExit(f"admin {words} failed: {ended.stderr}")

    def restic(self, *words: str | Path, cwd: Path | None = None, seconds: float | None = None) -> None:
        subprocess.run(["restic", "--quiet", *words], check=True, cwd=cwd, stdout=subprocess.DEVNULL, timeout=seconds)

    @contextmanager
    def mounted(self, volume: str) -> Iterator[Path]:
        """A mount with empty caches. All changes are durable once it has ended."""
        options = f"noatime,quarantine={self.work / 'quarantine'}"
        with running(self.program, "mount", "-o", options, volume, self.work / "mnt"):
            yield self.work / "mnt"

    def settle(self) -> None:
        """Waits until the servers have finished earlier work, such as purging, or for at most two minutes."""
        os.sync()
        for _ in range(240):
            before = usage.cpu_seconds(self.servers)
            time.sleep(0.5)
            if usage.cpu_since(before, self.servers) < 0.05:
                return

    @contextmanager
    def measured(self, row: str, tool: str) -> Iterator[None]:
        def children() -> float:
            used = resource.getrusage(resource.RUSAGE_CHILDREN)
            return used.ru_utime + used.ru_stime

        self.settle()
        servers, ended, begun = usage.cpu_seconds(self.servers), children(), time.monotonic()
        try:
            yield
            is_stopped = False
        except subprocess.TimeoutExpired:
            is_stopped = True
        cost = Cost(time.monotonic() - begun, children() - ended + usage.cpu_since(servers, self.servers), is_stopped)
        self.costs[row][tool].append(cost)
        print(f"{row}, {tool}: {cost.elapsed:.2f} s, {cost.cpu:.2f} s of CPU time", file=sys.stderr)

    def empty_repositories(self) -> None:
        for name in ("holdfast", "restic", "restic-cache"):
            shutil.rmtree(self.work / name, ignore_errors=True)
        self.restic("init")

    def back_up(self, row: str, tool: str, volume: str) -> None:
        with self.measured(row, tool):
            if tool == "holdfast":
                self.admin("backup", "create", volume, self.work / "holdfast")
            else:
                with self.mounted(volume) as root:
                    self.restic("backup", ".", cwd=root)

    def restore(self, row: str, tool: str, volume: str, expected: str) -> None:
        with self.measured(row, tool):
            if tool == "holdfast":
                self.admin("backup", "restore", self.work / "holdfast", volume, "--as", "copy")
            else:
                self.admin("volume", "create", "copy")
                with self.mounted("copy") as root:
                    seconds = max(60, PATIENCE * self.costs[row]["holdfast"][0].elapsed)
                    self.restic("restore", "latest", "--no-lock", "--target", root, seconds=seconds)
        if not self.costs[row][tool][-1].is_stopped and self.digest_of("copy") != expected:
            raise SystemExit(f"{row}: {tool} has restored other files")
        self.admin("volume", "delete", "copy", "--now")

    def digest_of(self, volume: str) -> str:
        with tempfile.TemporaryDirectory(dir=self.work) as folder:
            self.admin("snapshot", "create", volume, "check")
            self.admin("snapshot", "extract", f"{volume}@check", "/", "--to", Path(folder, "tree"))
            self.admin("snapshot", "delete", f"{volume}@check")
            return digest(Path(folder, "tree"))

    def volume(self, name: str, fill: Callable[[Path], None]) -> str:
        """Creates a volume. Returns the digest of its files."""
        with tempfile.TemporaryDirectory(dir=self.work) as tree:
            fill(Path(tree))
            self.admin("volume", "import", name, tree)
            return digest(Path(tree))


def in_turn(repeat: int) -> tuple[str, ...]:
    return TOOLS[::-1] if repeat % 2 else TOOLS


def write_large(path: Path, mib: int) -> None:
    with path.open("wb") as file:
        for _ in range(mib):
            file.write(content(MIB))


def write_large_files(root: Path, mib: int) -> None:
    for number in range(LARGE_FILES):
        write_large(root / str(number), mib // LARGE_FILES)


def write_small_files(root: Path, count: int) -> None:
    for number in range(count):
        directory = root / str(number // FILES_PER_DIRECTORY)
        directory.mkdir(exist_ok=True)
        (directory / str(number)).write_bytes(content(SMALL_FILE_BYTES))


def whole_tree(bench: Bench, name: str, fill: Callable[[Path], None], repeats: int) -> None:
    """A first backup and a restore."""
    expected = bench.volume(name, fill)
    for repeat in range(repeats):
        bench.empty_repositories()
        for tool in in_turn(repeat):
            bench.back_up(f"{name} files, first backup", tool, name)
        for tool in in_turn(repeat):
            bench.restore(f"{name} files, restore", tool, name, expected)
    bench.admin("volume", "delete", name, "--now")


def increments(bench: Bench, mib: int, repeats: int) -> None:
    """Backups after 1 % of a file was overwritten: in a few ranges, and in pages all over it."""
    bench.volume("database", lambda root: write_large(root / "table", mib))
    bench.empty_repositories()
    for tool in TOOLS:
        bench.back_up("database, first backup", tool, "database")
    pages, generator = mib * MIB // PAGE_BYTES, random.Random(1)
    for row, run_pages in (("database, 1 % in 4 ranges", max(1, pages // 400)), ("database, 1 % in single pages", 1)):
        for repeat in range(repeats):
            with bench.mounted("database") as root, (root / "table").open("r+b", buffering=0) as table:
                for run in generator.sample(range(pages // run_pages), max(1, pages // 100 // run_pages)):
                    os.pwrite(table.fileno(), content(run_pages * PAGE_BYTES), run * run_pages * PAGE_BYTES)
                os.fsync(table.fileno())
            for tool in in_turn(repeat):
                bench.back_up(row, tool, "database")
    with bench.mounted("database") as root:
        expected = digest(root)
    bench.admin("backup", "extract", bench.work / "holdfast", "database", "/", "--to", bench.work / "extracted")
    if digest(bench.work / "extracted") != expected:
        raise SystemExit("the last increment differs from the database")


def median(costs: list[Cost]) -> Cost:
    elapsed, cpu, stopped = zip(*costs, strict=True)
    return Cost(statistics.median(elapsed), statistics.median(cpu), any(stopped))


def report(costs: dict[str, dict[str, list[Cost]]]) -> bool:
    """Prints the medians. Returns whether all goals are met."""
    print("| row | Holdfast, s | restic, s | times as fast | Holdfast, CPU s | restic, CPU s | goal |")
    print("| --- | ---: | ---: | ---: | ---: | ---: | --- |")
    missed = 0
    for row, by_tool in costs.items():
        ours, theirs = (median(by_tool[tool]) for tool in TOOLS)
        ratio, goal = theirs.elapsed / ours.elapsed, GOALS.get(row, 0)
        missed += ratio < goal
        verdict = f"{goal}: {'met' if ratio >= goal else 'MISSED'}" if goal else "none"
        figures = " | ".join(f"{figure:.1f}" for figure in (ours.elapsed, theirs.elapsed, ratio, ours.cpu, theirs.cpu))
        print(f"| {row}{' (restic was stopped)' if theirs.is_stopped else ''} | {figures} | {verdict} |")
    return not missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="an optimized holdfast binary")
    parser.add_argument("--large-mib", type=int, default=1024, help="the size of all large files; 0 skips them")
    parser.add_argument("--small-files", type=int, default=100_000, help="the number of small files; 0 skips them")
    parser.add_argument("--database-mib", type=int, default=10240, help="the size of the database; 0 skips it")
    parser.add_argument("--repeats", type=int, default=3, choices=range(1, 100), metavar="N")
    parser.add_argument("--data-under", default="/var/tmp", help="needs room for ten times the largest size")
    arguments = parser.parse_args()
    if not shutil.which("restic"):
        raise SystemExit("restic is missing; on Debian, run: apt-get install restic")
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.data_under))).resolve()
        bench = Bench(arguments.program, work, stack)
        if arguments.large_mib:
            whole_tree(bench, "large", lambda root: write_large_files(root, arguments.large_mib), arguments.repeats)
        if arguments.small_files:
            whole_tree(bench, "small", lambda root: write_small_files(root, arguments.small_files), arguments.repeats)
        if arguments.database_mib:
            increments(bench, arguments.database_mib, arguments.repeats)
    sys.exit(0 if report(bench.costs) else 1)


if __name__ == "__main__":
    main()
