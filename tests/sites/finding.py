"""What the test reports, and how long it waits before it does."""

import time

# How long a command, a mount or a repair may take. On an idle machine each takes a few seconds.
PATIENCE_SECONDS = 90


class Finding(Exception):
    """A broken promise. Findings with the same `signature` probably have the same cause."""

    def __init__(self, signature, details=""):
        super().__init__(f"{signature}\n{details}".strip())
        self.signature = signature


def attempts(pause=0.3):
    """Yields until the patience is used up. The pauses grow, so that a long wait costs little."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        yield
        time.sleep(pause)
        pause = min(pause * 1.3, 3)
