"""A seeded operator runs up to five hosts that join, leave, move and die. It repairs them only by printed advice."""

import argparse
import contextlib
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent))

from dead_end import DeadEnd
from machines import Rack
from story import EVENTS, HOSTS_MIN, Story

# One in this many seeds begins with a firewall.
FIREWALL_EVERY = 5


def events(text: str) -> list[tuple[str, int | None]]:
    parsed = []
    for word in text.split(","):
        name, _, position = word.strip().partition(":")
        if name not in EVENTS:
            raise argparse.ArgumentTypeError(f"there is no event {name!r}; choose from {', '.join(EVENTS)}")
        if position and not 1 <= int(position) <= HOSTS_MIN:
            raise argparse.ArgumentTypeError(f"{word!r}: choose a host from 1 to {HOSTS_MIN}")
        parsed.append((name, int(position) if position else None))
    return parsed


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask hosts", description=__doc__)
    parser.add_argument("--binary", type=Path, required=True, help="the holdfast program to test")
    parser.add_argument("--out", type=Path, required=True, help="where the logs of each seed go")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds to run")
    parser.add_argument("--steps", type=int, default=6, help="how many events each seed draws")
    parser.add_argument(
        "--events",
        type=events,
        help=f"draw none, and run these in order: {', '.join(EVENTS)}. destroy:1 destroys the oldest host",
    )
    parser.add_argument(
        "--first-host",
        action="store_true",
        help="administer from the first host while it exists, as release 0.3.0 requires, and not from any voter",
    )
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("this test makes namespaces and mounts volumes; run it as root")
    if not arguments.binary.is_file():
        parser.error(f"there is no program {arguments.binary}")
    return arguments


def passes(seed: int, arguments: argparse.Namespace) -> bool:
    began = time.monotonic()
    logs = arguments.out / f"seed-{seed}"
    with (
        tempfile.TemporaryDirectory(prefix="holdfast-test-", dir=os.environ.get("HOLDFAST_TEST_DATA")) as directory,
        contextlib.closing(Rack(arguments.binary.resolve(), Path(directory))) as rack,
    ):
        story = Story(rack, seed)
        try:
            story.found(has_firewall=seed % FIREWALL_EVERY == 0, prefers_first=arguments.first_host)
            for event, position in arguments.events or [(None, None)] * arguments.steps:
                story.step(event, position)
            story.finish()
        except DeadEnd as dead_end:
            print(f"seed {seed}: FOUND: {dead_end}\nThe commands are in {logs / 'transcript.log'}", flush=True)
            return False
        finally:
            rack.save_logs(logs)
    counts = f"{story.operator.pasted} pasted commands and {len(story.files)} files"
    print(f"seed {seed}: passed in {time.monotonic() - began:.0f} s, with {counts}", flush=True)
    return True


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The servers' user must be able to enter the machines' directories.
    os.umask(0o022)
    results = [passes(seed, arguments) for seed in range(arguments.seed, arguments.seed + arguments.seeds)]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
