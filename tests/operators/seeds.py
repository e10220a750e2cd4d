"""The options that both operators have, and running their seeds side by side."""

import argparse
import ctypes
import multiprocessing
import multiprocessing.connection
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from operators.finding import Finding

# Runs one seed in an empty directory, and saves its logs in the second one.
Play = Callable[[int, Path, Path], None]

_CLONE_NEWNET = 0x40000000
# With `--old`, one in this many seeds begins with an upgrade that is not finalized.
_UPGRADE_EVERY = 3


def _program(text: str) -> Path:
    if not Path(text).is_file():
        raise argparse.ArgumentTypeError(f"there is no program {text}")
    return Path(text).resolve()


def parse_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    parser.add_argument("--binary", type=_program, required=True, help="the holdfast program to test")
    parser.add_argument(
        "--old",
        type=_program,
        help=f"an earlier release. It sets up the seeds that {_UPGRADE_EVERY} divides, whose upgrade is not finalized",
    )
    parser.add_argument("--out", type=Path, required=True, help="where the logs of each seed go")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--jobs", type=int, default=1, help="how many seeds run at a time")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("this test makes namespaces and mounts volumes; run it as root")
    if arguments.jobs < 1:
        parser.error("--jobs: use at least 1")
    return arguments


def first_binary(arguments: argparse.Namespace, seed: int) -> Path:
    """The program that sets up a seed's clusters."""
    binary: Path = arguments.old if arguments.old and seed % _UPGRADE_EVERY == 0 else arguments.binary
    return binary


def _enter_own_network() -> None:
    """No other seed may take the port of a server that is down."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot make a network namespace; leave out --jobs")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def _run_seed(play: Play, seed: int, arguments: argparse.Namespace) -> None:
    if arguments.jobs > 1:
        _enter_own_network()
    began = time.monotonic()
    logs = arguments.out / f"seed-{seed}"
    with tempfile.TemporaryDirectory(prefix="holdfast-test-", dir=os.environ.get("HOLDFAST_TEST_DATA")) as directory:
        try:
            play(seed, Path(directory), logs)
        except Finding as finding:
            print(f"seed {seed}: FOUND: {finding}\nThe commands are in {logs / 'transcript.log'}", flush=True)
            sys.exit(1)
    print(f"seed {seed}: passed in {time.monotonic() - began:.0f} s", flush=True)


def run_seeds(play: Play, arguments: argparse.Namespace) -> int:
    """Returns the exit status."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    fork = multiprocessing.get_context("fork")
    seeds = range(arguments.seed, arguments.seed + arguments.seeds)
    processes = [fork.Process(target=_run_seed, args=(play, seed, arguments), name=f"seed {seed}") for seed in seeds]
    try:
        for process in processes:
            while len(running := multiprocessing.active_children()) >= arguments.jobs:
                multiprocessing.connection.wait([other.sentinel for other in running])
            process.start()
        for process in processes:
            process.join()
    finally:
        for other in multiprocessing.active_children():
            other.terminate()
    return 0 if all(process.exitcode == 0 for process in processes) else 1
