"""A seeded operator runs up to five hosts that join, leave, move and die. It repairs them only by printed advice."""

import argparse
import contextlib
import functools
import os
import re
import sys
from pathlib import Path

sys.path[:0] = [str(Path(__file__).parent), str(Path(__file__).parents[1])]

from cluster import HOSTS_MIN
from keys import KEY_EVENTS
from machines import Rack
from operators import seeds
from operators.finding import Finding
from operators.images import Image
from story import CONVERT_WITH_MISHAPS, CONVERT_WITHOUT_DISK, EVENTS, Story

# One in this many seeds begins with a firewall.
FIREWALL_EVERY = 5
# All but one in this many seeds also have a volume with one replica.
ONLY_MAIN_EVERY = 4
# Of this many seeds, one is encrypted from the start, and one is converted at the first event of a key.
KEYS_EVERY = 6
ENCRYPTED, CONVERTED = 2, 4
WITH_KEYS = [*KEY_EVENTS, CONVERT_WITHOUT_DISK, CONVERT_WITH_MISHAPS]
ALL_EVENTS = [*EVENTS, *WITH_KEYS]
# A part of each line in the files of the volume `main`.
CONTENT = b"-in-main\n"


def events(text: str) -> list[tuple[str, int | None, bool]]:
    parsed = []
    for word, separator in re.findall(r"([^,+]+)([,+]?)", text):
        name, _, position = word.strip().partition(":")
        if name not in ALL_EVENTS:
            raise argparse.ArgumentTypeError(f"there is no event {name!r}; choose from {', '.join(ALL_EVENTS)}")
        if position and not 1 <= int(position) <= HOSTS_MIN:
            raise argparse.ArgumentTypeError(f"{word!r}: choose a host from 1 to {HOSTS_MIN}")
        parsed.append((name, int(position) if position else None, separator == "+"))
    return parsed


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask hosts", description=__doc__)
    parser.add_argument("--steps", type=int, default=4, help="how many events each seed draws")
    parser.add_argument(
        "--events",
        type=events,
        help=f"draw none, and run these in order: {', '.join(ALL_EVENTS)}. destroy:1 destroys the oldest host, and "
        "wipe+renumber has no check between the two",
    )
    parser.add_argument(
        "--first-host",
        action="store_true",
        help="administer from the first host while it exists, as release 0.3.0 requires, and not from any voter",
    )
    return seeds.parse_arguments(parser)


def play(arguments: argparse.Namespace, seed: int, directory: Path, logs: Path) -> None:
    is_asked_for = any(event in WITH_KEYS for event, _, _ in arguments.events or [])
    if not (is_asked_for or seed % KEYS_EVERY in (ENCRYPTED, CONVERTED)):
        tell(arguments, seed, directory, logs, has_keys=False)
        return
    directory.chmod(0o755)
    with Image(directory / "rack", "24G").mounted() as image:
        is_encrypted = tell(arguments, seed, image.point, logs, has_keys=True)
        is_found = bool(image.search({CONTENT}))
    # A conversion overwrites the files, but not the blocks that were freed before it. The search may go either way then.
    if is_found and seed % KEYS_EVERY == ENCRYPTED:
        raise Finding("the raw disks show the files")
    if not is_found and not is_encrypted:
        raise Finding("the search does not find plain files")


def tell(arguments: argparse.Namespace, seed: int, directory: Path, logs: Path, has_keys: bool) -> bool:
    """Returns whether the cluster is encrypted in the end."""
    with contextlib.closing(Rack(seeds.first_binary(arguments, seed), directory)) as rack:
        story = Story(rack, seed, has_keys)
        if seed % KEYS_EVERY == ENCRYPTED:
            story.begin_encrypted()
        try:
            story.found(has_firewall=seed % FIREWALL_EVERY == 0, prefers_first=arguments.first_host)
            if seed % ONLY_MAIN_EVERY != 0:
                story.add_volume_with_one_replica()
            story.write_first_files()
            if rack.binary != arguments.binary:
                story.upgrade(arguments.binary)
            for event, position, is_hasty in arguments.events or [(None, None, None)] * arguments.steps:
                story.step(event, position, is_hasty)
            story.finish()
        finally:
            rack.save_logs(logs)
        return rack.key is not None


def main() -> int:
    arguments = parse_arguments()
    # The servers' user must be able to enter the machines' directories.
    os.umask(0o022)
    return seeds.run_seeds(functools.partial(play, arguments), arguments)


if __name__ == "__main__":
    sys.exit(main())
