"""What the test reports, and how long it waits before it does."""

import time
from collections.abc import Iterator

# How long a command or a repair may take. On an idle machine each takes seconds.
PATIENCE_SECONDS = 150


class DeadEnd(Exception):
    """A broken promise: the operator cannot go on, or something is lost."""


def attempts() -> Iterator[None]:
    """Yields until the patience is used up. The pauses grow, so that a long wait costs little."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    pause = 0.3
    while time.monotonic() < deadline:
        yield
        time.sleep(pause)
        pause = min(pause * 1.3, 5)
