"""Lock calls that wait. The waiter must block while the lock is held, and get it once that is released."""

from results import Errno

# How long the holder keeps its lock after the waiter has started.
_HELD_SECONDS = 0.05


def hand_over(lockstep, waiter, holder):
    """`waiter` has one lock call. It waits if `holder`'s calls make it succeed on ext4, and follows them otherwise."""
    lockstep.publish_stores()
    remaining = list(holder)

    def release():
        while remaining:
            lockstep.call(remaining.pop(0))

    def wait_for_release(step):
        agent = lockstep.agents[step.process]
        agent.start([step.with_arguments(wait=True)])
        if not agent.is_done(_HELD_SECONDS):
            release()
        return agent.wait()[0].result

    if len(waiter) == 1 and _is_freed_by(lockstep, waiter[0], holder):
        lockstep.call(waiter[0], wait_for_release)
        release()
    else:
        release()
        for step in waiter:
            lockstep.call(step)


def _is_freed_by(lockstep, wanted, releases):
    """Whether ext4 refuses a lock now, and grants it after other processes' calls."""
    reference = lockstep.reference
    if lockstep.resolve(wanted) is None or any(step.process == wanted.process for step in releases):
        return False
    undo = lockstep.begin_trial()
    is_held = reference.call(wanted) == "EAGAIN"
    for step in releases:
        if resolved := lockstep.resolve(step):
            reference.call(resolved[0])
    is_freed = not isinstance(reference.call(wanted), Errno)
    undo()
    return is_held and is_freed
