"""Shortens a failing program while it still fails with the same signature."""

import time
from dataclasses import replace

from program import event

# Arguments whose defaults make a simpler call.
_OPTIONAL = ("user", "umask", "pieces", "then_stat", "options", "contained", "ring", "signal")
# A result that never agrees costs this much in each run.
_LAG_SECONDS = 2.5


def shrink(runner, steps, finding, seconds):
    """Returns the shortest failing program that it reached in time, and its Finding."""
    deadline = time.monotonic() + seconds
    steps = steps[: finding.position + 1]

    def accept(candidate, any_signature=False):
        nonlocal steps, finding
        again = runner.run(candidate, _LAG_SECONDS) if time.monotonic() < deadline else None
        if again is None or not (any_signature or again.signature == finding.signature):
            return False
        steps, finding = candidate[: again.position + 1], again
        return True

    # A race is followed by an audit, which may only have revealed the damage of an earlier call.
    if steps[-1].name == "race":
        accept(steps[:-1] + [event("audit", host=lane[0].host) for lane in steps[-1].lanes if lane], any_signature=True)

    # Jobs, successors and interruptions have their own files.
    if steps[-1].name in ("records", "sections", "successors", "interruption"):
        accept([step for step in steps[:-1] if step.name in ("mount", "unmount", "limit")] + steps[-1:])

    # Whole kinds of steps first, which removes most of a program in a few runs. Pauses make every run slow.
    for name in sorted({step.name for step in steps} - {"mount"}, key=lambda name: (name != "pause", name)):
        if any(step.name == name for step in steps[:-1]) and name not in ("open", "put"):
            accept([step for step in steps[:-1] if step.name != name] + steps[-1:])

    length = len(steps)
    while length > 1:
        length = (length + 1) // 2
        end = len(steps) - 1
        while end > 0:
            start = max(0, end - length)
            kept = [step for step in steps[start:end] if step.name == "mount" and length > 1]
            if len(kept) < end - start:
                accept(steps[:start] + kept + steps[end:])
            end = min(start, len(steps) - 1)

    for at in reversed(range(len(steps))):
        while at < len(steps) and any(
            accept([*steps[:at], simpler, *steps[at + 1 :]]) for simpler in _simpler(steps[at])
        ):
            pass
    return steps, finding


def _simpler(step):
    for number, lane in enumerate(step.lanes):
        half = len(lane) // 2
        shorter = [lane[:half], lane[half:]] if half > 1 else []
        for calls in shorter + [lane[:at] + lane[at + 1 :] for at in range(len(lane))]:
            yield replace(step, lanes=(*step.lanes[:number], calls, *step.lanes[number + 1 :]))
    plain = {name: value for name, value in step.arguments.items() if name not in _OPTIONAL}
    if plain != step.arguments:
        yield replace(step, arguments=plain)
