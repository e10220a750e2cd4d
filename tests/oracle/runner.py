"""Runs a program on a new volume."""

import contextlib
import time

import caches
import failures
import interruptions
import races
import records
import sections
import snapshots
import successors
import waits
from lockstep import Lockstep
from results import Finding

# After these the mounts are in one of several allowed states, which ext4 cannot follow.
_FINAL = ("crash", "kill", "take_over", "records", "sections", "successors", "interruption")
# How long a result that may be late gets to agree. The documented second is no bound on a loaded machine.
_LAG_SECONDS = 10


class Runner:
    def __init__(self, cluster, ext4):
        self._cluster, self._ext4 = cluster, ext4
        self.calls_compared = 0
        # Shows whether the outages reach a replay.
        self.resumes = 0

    def run(self, steps, lag_seconds=_LAG_SECONDS):
        """Returns the first Finding, or None."""
        volume = self._cluster.new_volume(has_links=any(step.get("how") == "cut" for step in steps))
        with contextlib.closing(Lockstep(volume, self._ext4, lag_seconds)) as lockstep:
            try:
                for position, step in enumerate(steps):
                    try:
                        applied = _apply(lockstep, step)
                    except Finding as finding:
                        finding.position = position
                        return finding
                    if applied and step.name in _FINAL:
                        break
            finally:
                self.calls_compared += lockstep.calls_compared
                self.resumes += sum(mount.count_resumes() for mount in volume.mounts.values())
        return None


def _apply(lockstep, step):
    """Returns whether the step applied."""
    if step.process:
        lockstep.call(step)
        return True
    if "host" in step.arguments and (step.get("host") in lockstep.hosts) == (step.name == "mount"):
        return False
    match step.name:
        case "mount" | "unmount" | "audit" | "audit_blocks" | "sync":
            getattr(lockstep, step.name)(**step.arguments)
        case "pause":
            time.sleep(step.get("seconds"))
        case "limit":
            lockstep.volume.limit(**step.arguments)
        case "snapshot":
            snapshots.take(lockstep, step.get("called"))
        case "delete_snapshot":
            snapshots.delete(lockstep, step.get("called"))
        case "audit_snapshots":
            snapshots.audit(lockstep, **step.arguments)
        case "damage_cache":
            caches.damage(lockstep, **step.arguments)
        case "records":
            records.run(lockstep, step.lanes, **step.arguments)
        case "sections":
            sections.run(lockstep, step.lanes, **step.arguments)
        case "successors":
            successors.run(lockstep, step.lanes, **step.arguments)
        case "interruption":
            interruptions.run(lockstep, step.lanes, **step.arguments)
        case "race":
            races.race(lockstep, step.lanes, **step.arguments)
        case "hand_over":
            waits.hand_over(lockstep, *step.lanes)
        case "storm":
            races.storm(lockstep, step.lanes, **step.arguments)
        case "watch":
            races.watch(lockstep, step.lanes[0], step.lanes[1:], **step.arguments)
        case "kill":
            failures.kill(lockstep, step.lanes, **step.arguments)
        case "crash" | "freeze" | "take_over" | "stall" | "replace_worker":
            getattr(failures, step.name)(lockstep, *step.lanes, **step.arguments)
        case _:
            raise ValueError(f"unknown event: {step}")
    return True
