"""A program owns some files, its host falls silent, another host may take them over, and the first one wakes (P4).

* If a call that takes something returns during the silence, the owner was replaced. None of its calls changes anything
  afterwards, whichever file they aim at.
* So it was if a lock name of its own was replaced during a silence of over 10 s.
* If nothing was taken, or the silence was short, both hosts go on, and everything equals ext4.
"""

import contextlib
import time

import rules
from compare import difference
from holds import Effect, Holds
from outages import expect_working, has_kept_everything, silence
from program import call
from reference import auditor
from results import Errno, Finding, findings_of

# The last messages of a silent host arrive within this time. The leader rightly takes them as a sign of life.
_IN_FLIGHT_SECONDS = 0.2
# The promised 10 s, and a margin for the leader's clock.
_FENCED_SECONDS = 11


def run(lockstep, lanes, host, seconds, how="freeze", delay=0.0):
    """`host` is silent for `seconds`, or until it is replaced. The successor begins after `delay`.

    The lanes are:
    1. the calls of all hosts before the outage;
    2. overwrites that the owner repeats from then on, if it is busy;
    3. reads that other hosts repeat during the outage;
    4. the successor's calls;
    5. the owner's calls when it has woken.
    """
    before, busy, looks, takeover, late = ([step for step in lane if step.host in lockstep.hosts] for lane in lanes)
    holds = Holds(host)
    for step in before + busy:
        _call_before(lockstep, holds, step)
    busy = [step for step in busy if lockstep.resolve(step)]
    successor = _Successor(lockstep, holds, takeover)
    with findings_of("successors"):
        with _repeated(lockstep, busy, 0.01) as owners_errors:
            began = time.monotonic()
            with silence(lockstep, [host], how), _repeated(lockstep, looks, 0.3, wait=False):
                time.sleep(max(delay, _IN_FLIGHT_SECONDS))
                successor.go_on(until=began + seconds)
                if not successor.has_replaced:
                    time.sleep(max(0, began + seconds - time.monotonic()))
                is_replaced = successor.has_replaced or (successor.has_broken_lock and seconds >= _FENCED_SECONDS)
                tree = _tree(lockstep, takeover[0].host) if is_replaced else None
            silent_seconds = time.monotonic() - began
            successor.go_on()
        _expect_no_errors(lockstep, looks)
        if tree is None and rules.a_replaced_mount_stays_out(silent_seconds, successor.rivals):
            tree = None if has_kept_everything(lockstep, host) else _tree(lockstep, takeover[0].host)
        if tree is not None:
            _expect_out(lockstep, host, late, takeover[0].host, tree)
            return
        others = set(lockstep.hosts) - {host}
        if owners_errors and not rules.a_fence_may_fail_the_call_in_flight(owners_errors, silent_seconds, others):
            raise Finding(f"a host that was not replaced gets {owners_errors[0]}", f"{len(owners_errors)} times")
        _expect_back(lockstep, host, busy, late)


def _call_before(lockstep, holds, step):
    if step.name == "rest":
        time.sleep(step.get("seconds"))
    elif lockstep.resolve(step) and not isinstance(lockstep.call(step), Errno):
        holds.note(step)


class _Successor:
    """Makes the successor's calls one after another, on its mount and on ext4."""

    def __init__(self, lockstep, holds, steps):
        self._lockstep, self._holds = lockstep, holds
        self._left, self._running = list(steps), None
        # Its host, once it has begun a call that may take something.
        self.rivals = set()
        # Whether a call that takes something has returned during the silence.
        self.has_replaced = False
        # Whether all its calls have returned during the silence, and one has replaced a lock name.
        self.has_broken_lock = False
        self._is_breaking = False

    def go_on(self, until=None):
        """`until` is when the owner is to wake, or None if it has. Returns early if a call still waits then."""
        while self._running or self._start_next():
            step, effect = self._running
            agent = self._lockstep.agents[step.process]
            # A woken owner would keep its lock, so the wait for one outlasts the silence.
            is_patient = until is None or self.has_replaced or step.name == "flock"
            if not is_patient and not agent.is_done(max(0, until - time.monotonic())):
                return
            result, self._running = agent.wait()[0].result, None
            if step.name == "flock" and effect == Effect.TAKES:
                # ext4 fences nobody, so it would wait for ever.
                expected = None
            else:
                expected = self._lockstep.reference.call(step)
            errors = [each if isinstance(each, Errno) else None for each in (result, expected)]
            if wrong := difference(*errors):
                raise wrong.as_finding(f"the successor's {step.name}")
            if not isinstance(result, Errno):
                self.has_replaced |= until is not None and effect == Effect.TAKES
                self._is_breaking |= effect == Effect.BREAKS
                self._holds.note(step)
        self.has_broken_lock |= until is not None and self._is_breaking

    def _start_next(self):
        while self._left and not self._running:
            if resolved := self._lockstep.resolve(self._left.pop(0)):
                step, _ = resolved
                effect = self._holds.effect(step)
                self.rivals |= set() if effect == Effect.NOTHING else {step.host}
                self._lockstep.agents[step.process].start([step])
                self._running = (step, effect)
        return bool(self._running)


@contextlib.contextmanager
def _repeated(lockstep, lane, gap, wait=True):
    """One process repeats a lane. With `wait`, the list that this yields then has its errors."""
    errors = []
    if lane:
        agent = lockstep.agents[lane[0].process]
        agent.start([*lane, call(lane[0].process, "rest", seconds=gap)], repeat=True)
    yield errors
    if lane:
        agent.stop()
        errors += _errors(agent) if wait else []


def _errors(agent):
    return [timed.result for timed in agent.wait() if isinstance(timed.result, Errno)]


def _expect_no_errors(lockstep, looks):
    # The successor may have removed a name.
    if looks and (errors := set(_errors(lockstep.agents[looks[0].process])) - {"ENOENT"}):
        raise Finding(f"a reader gets {min(errors)}", str(looks[0]))


def _tree(lockstep, host):
    return lockstep.agents.call(call(auditor(host), "audit"))


def _expect_out(lockstep, host, late, witness, tree):
    for step in late:
        if lockstep.resolve(step):
            lockstep.agents.call(step)
    is_back = has_kept_everything(lockstep, host)
    # Its programs' last closes make the kernel and the mount send all that they still have.
    for process in lockstep.agents.processes(host):
        lockstep.agents.call(call(process, "exit"))
    if wrong := difference(_tree(lockstep, witness), tree):
        raise Finding("a replaced host has changed a file", wrong.text)
    if is_back:
        raise Finding("a replaced mount works", f"that of host {host}")


def _expect_back(lockstep, host, busy, late):
    # A busy owner and its successor have overwritten each other in an unknown order. One more round settles it.
    for step in busy:
        lockstep.call(step)
    expect_working(lockstep, host)
    for step in late:
        lockstep.call(step)
    lockstep.sync()
    for other in lockstep.hosts:
        lockstep.audit(other)
