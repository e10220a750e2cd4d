"""A seeded operator runs backups, standbys, moves and restores on two real clusters, which lose disks and servers."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from finding import Finding
from processes import Processes
from story import OTHER_STEPS, Story


def kinds(text):
    names = [name.strip() for name in text.split(",")]
    if unknown := set(names) - set(OTHER_STEPS):
        raise argparse.ArgumentTypeError(f"there is no step {min(unknown)!r}; choose from {', '.join(OTHER_STEPS)}")
    return names


def parse_arguments():
    parser = argparse.ArgumentParser(prog="cargo xtask sites", description=__doc__)
    parser.add_argument("--binary", type=Path, required=True, help="the holdfast program to test")
    parser.add_argument("--out", type=Path, required=True, help="where the logs of a failed seed go")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--steps", type=int, default=6, help="how many steps each seed draws, beside the routine")
    parser.add_argument("--with", dest="kinds", type=kinds, help=f"draw only from these: {', '.join(OTHER_STEPS)}")
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("this test mounts volumes; run it as root")
    return arguments


def passes(seed, arguments):
    began = time.monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="holdfast-test-", dir=os.environ.get("HOLDFAST_TEST_DATA")) as directory,
        contextlib.closing(Processes(arguments.binary.resolve(), Path(directory))) as processes,
    ):
        try:
            Story(processes, seed, arguments.kinds).run(arguments.steps)
        except Finding as finding:
            logs = arguments.out / f"seed-{seed}"
            shutil.rmtree(logs, ignore_errors=True)
            logs.mkdir(parents=True)
            for log in processes.directory.glob("*.log"):
                shutil.copy(log, logs)
            print(f"seed {seed}: FOUND: {finding}\nThe commands are in {logs / 'transcript.log'}")
            return False
    print(f"seed {seed}: passed in {time.monotonic() - began:.0f} s")
    return True


def main():
    arguments = parse_arguments()
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = [passes(seed, arguments) for seed in range(arguments.seed, arguments.seed + arguments.seeds)]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
