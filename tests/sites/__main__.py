"""A seeded operator runs backups, standbys, moves and restores on two real clusters, which lose disks and servers."""

import argparse
import contextlib
import functools
import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parents[1])]

from operators import seeds
from processes import Processes
from story import OTHER_STEPS, Story


def kinds(text):
    names = [name.strip() for name in text.split(",")]
    if unknown := set(names) - set(OTHER_STEPS):
        raise argparse.ArgumentTypeError(f"there is no step {min(unknown)!r}; choose from {', '.join(OTHER_STEPS)}")
    return names


def parse_arguments():
    parser = argparse.ArgumentParser(prog="cargo xtask sites", description=__doc__)
    parser.add_argument("--steps", type=int, default=6, help="how many steps each seed draws, beside the routine")
    parser.add_argument("--with", dest="kinds", type=kinds, help=f"draw only from these: {', '.join(OTHER_STEPS)}")
    return seeds.parse_arguments(parser)


def play(arguments, seed, directory, logs):
    with contextlib.closing(Processes(seeds.first_binary(arguments, seed), directory)) as processes:
        try:
            Story(processes, seed, arguments.kinds).run(arguments.steps, arguments.binary)
        finally:
            processes.save_logs(logs)


def main():
    arguments = parse_arguments()
    return seeds.run_seeds(functools.partial(play, arguments), arguments)


if __name__ == "__main__":
    sys.exit(main())
