#!/usr/bin/env python3
"""trace_cost - what sampled traces cost a mount and its servers.

Each round starts `holdfast up` without traces and with them, in changing order, and runs the same workloads. The
spans go to a receiver on loopback that discards them. Prints the median change in elapsed time and in the CPU time
of Holdfast's process, and the quartiles of the rounds. With `--ratio 0` both sides are equal, which shows the noise.
"""

import argparse
import os
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

BLOCK = b"x" * 4096
# The two sides take turns this many times per workload, so that both see the same machine.
TURNS = 10


class Receiver(BaseHTTPRequestHandler):
    """Accepts OTLP exports and counts their bytes."""

    protocol_version = "HTTP/1.1"
    received = 0

    def do_POST(self) -> None:
        Receiver.received += len(self.rfile.read(int(self.headers["content-length"])))
        self.send_response_only(200)
        self.send_header("content-length", "0")
        self.end_headers()


def opens(folder: Path) -> None:
    """The cheapest requests, where a span weighs most."""
    for _ in range(3000):
        os.close(os.open(folder / "file", os.O_RDONLY))


def creates(folder: Path) -> None:
    for _ in range(500):
        (folder / "new").touch()
        (folder / "new").unlink()


def syncs(folder: Path) -> None:
    with open(folder / "file", "ab", buffering=0) as file:
        for _ in range(100):
            file.write(BLOCK)
            os.fsync(file.fileno())


WORKLOADS: dict[str, Callable[[Path], None]] = {"open, close": opens, "create, unlink": creates, "append, fsync": syncs}


@contextmanager
def up(program: str, under: str | None, variables: dict[str, str]) -> Iterator[tuple[int, Path]]:
    """Runs a cluster, and yields its process id and mount point."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    environment |= variables | {"HOLDFAST_LOG": "error"}
    with (
        tempfile.TemporaryDirectory(dir=under) as data,
        subprocess.Popen([program, "up", "--data", data], env=environment, stdout=subprocess.PIPE) as process,
    ):
        try:
            if process.stdout is None or not any(line.startswith(b"ready") for line in process.stdout):
                raise SystemExit("holdfast up did not start")
            (Path(data) / "mnt/file").touch()
            yield process.pid, Path(data) / "mnt"
        finally:
            process.terminate()


def cpu_seconds(pid: int) -> float:
    # The clock of another process, as clock_getcpuclockid(3) computes it.
    return time.clock_gettime(~pid << 3 | 2)


def compare(sides: list[tuple[int, Path]], work: Callable[[Path], None]) -> list[tuple[float, float]]:
    """The elapsed and CPU seconds of each side."""
    totals = [(0.0, 0.0), (0.0, 0.0)]
    for turn in range(-1, TURNS):
        for side in (turn % 2, 1 - turn % 2):
            pid, folder = sides[side]
            begun, used = time.perf_counter(), cpu_seconds(pid)
            work(folder)
            if turn >= 0:
                elapsed, cpu = totals[side]
                totals[side] = (elapsed + time.perf_counter() - begun, cpu + cpu_seconds(pid) - used)
    return totals


def summary(changes: list[float]) -> str:
    low, median, high = statistics.quantiles(changes, method="inclusive")
    return f"{median:+6.1%} ({low:+.1%} to {high:+.1%})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="an optimized holdfast binary")
    parser.add_argument("--ratio", default="0.01", help="the share of requests to sample")
    parser.add_argument("--rounds", type=int, default=6, choices=range(2, 100), metavar="N")
    parser.add_argument("--data-under", help="the directory for the clusters' data")
    arguments = parser.parse_args()
    receiver = ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    traced = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{receiver.server_port}",
        "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
        "OTEL_TRACES_SAMPLER_ARG": arguments.ratio,
        # Short, so that the export falls within the workload that causes it.
        "OTEL_BSP_SCHEDULE_DELAY": "500",
    }
    changes: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in WORKLOADS}
    for number in range(arguments.rounds):
        order = 1 if number % 2 else -1
        with ExitStack() as stack:
            started = [stack.enter_context(up(arguments.program, arguments.data_under, v)) for v in [{}, traced][::order]]
            for name, work in WORKLOADS.items():
                off, on = compare(started[::order], work)
                for kind in (0, 1):
                    changes[name][kind].append(on[kind] / off[kind] - 1)
    print(f"{'workload':16}{'elapsed':30}CPU")
    for name, (elapsed, cpu) in changes.items():
        print(f"{name:16}{summary(elapsed):30}{summary(cpu)}")
    print(f"{Receiver.received} bytes of spans were exported")


if __name__ == "__main__":
    main()
