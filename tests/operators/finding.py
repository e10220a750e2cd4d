"""What a test reports, and how long it waits before it does."""

import time
from collections.abc import Iterator

# How long a command, a mount or a repair may take. On an idle machine each takes seconds.
PATIENCE_SECONDS = 150


class Finding(Exception):
    """A broken promise. Findings with the same first line probably have the same cause."""

    def __init__(self, signature: str, details: object = "") -> None:
        super().__init__(f"{signature}\n{details}".strip())


def attempts(pause: float = 0.3) -> Iterator[None]:
    """Yields until the patience is used up. The pauses grow, so that a long wait costs little."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        yield
        time.sleep(pause)
        pause = min(pause * 1.3, 2)
