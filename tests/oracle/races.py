"""Calls that overlap in time. Their outcome must equal that of some order on ext4."""

import stat
import time

import rules
from compare import check_write_order, difference
from program import call
from reference import auditor
from results import Attributes, Errno, Finding

# Long enough for each agent to receive its calls before any starts.
_START_SECONDS = 0.004
_OWNERS_CALLS = ("chmod", "chown", "utimens", "set_acl")


def resolve_lanes(lockstep, lanes):
    """The calls that apply now, each with its process's slots. A process gets one lane."""
    resolved = {}
    for lane in lanes:
        calls = list(filter(None, map(lockstep.resolve, lane)))
        if calls:
            resolved.setdefault(calls[0][0].process, calls)
    return resolved


def race(lockstep, lanes, offsets_us=()):
    """Starts the lanes at once, or each after its offset."""
    lockstep.publish_stores()
    lanes = resolve_lanes(lockstep, lanes)
    for step, _ in (entry for lane in lanes.values() for entry in lane):
        history = lockstep.reference.history
        takes_lock = step.name == "lock" and step.get("kind") != "UNLCK"
        if takes_lock and rules.the_last_close_is_asynchronous(step, "EAGAIN", history):
            lockstep.call(call(step.process, "test_lock", **step.arguments))
        if step.name in _OWNERS_CALLS and rules.a_new_owner_may_be_refused_until_a_stat(step, "EPERM", history):
            lockstep.stat_operands(step)
    agents = [lockstep.agents[process] for process in lanes]
    on_new_thread = rules.equal_renames_need_an_unused_retry([step for lane in lanes.values() for step, _ in lane])
    start = time.monotonic() + _START_SECONDS
    for agent, lane, offset in zip(agents, lanes.values(), [*offsets_us, *[0] * len(lanes)], strict=False):
        agent.start([step for step, _ in lane], start + offset / 1e6, on_new_thread=on_new_thread)
    outcomes = [agent.wait() for agent in agents]

    made, appends = [], []
    for lane, results in zip(lanes.values(), outcomes, strict=True):
        made.append([])
        for (step, slots), timed in zip(lane, results, strict=True):
            made[-1].append((step, timed))
            _, flags = slots["fds"].get(step.get("fd"), (None, 0))
            if rules.simultaneous_appends_leave_low_positions(step, flags):
                appends.append(step)
    if made:
        _find_order(lockstep, made, appends)
    lockstep.streams.lose_track()
    for step in appends:
        lockstep.call(call(step.process, "seek", fd=step.get("fd"), offset=0, whence="SET"))


def _find_order(lockstep, lanes, appends):
    """Leaves ext4 in the state after the first order that explains the results and the state of the mounts."""
    reference = lockstep.reference
    processes = [lane[0][0].process for lane in lanes if lane]

    def observe(make):
        state = make(call(auditor(processes[0][0]), "audit"))
        return state | {f"process {process}": make(call(process, "describe_descriptors")) for process in processes}

    def comparable(step, result):
        if step in refused and result == "ENOENT":
            return Errno("EPERM")
        if isinstance(result, Attributes):
            # ext4 too can find an inode and then lose its name before it reads the attributes.
            return result._replace(links=0)
        if isinstance(result, dict) and any(step.process == other.process for other in appends):
            return result | {"position": None}
        return result

    found, nearest = observe(lockstep.agents.call), None
    refused = [step for lane in lanes for step, timed in lane if _is_refused_link(lockstep, step, timed.result)]
    states = []
    for order in sorted(_interleavings(lanes), key=_inversions):
        undo = lockstep.begin_trial()
        pairs = [
            (comparable(step, timed.result), comparable(step, reference.call(step)))
            for step, timed in order
            # A rule may apply only after another call of the race.
            if not lockstep.is_allowed_refusal(step, reference.slots(step.process), timed.result)
        ]
        wrong = next(filter(None, (difference(*pair) for pair in pairs)), None)
        results_agree = wrong is None
        wrong = wrong or difference(found, observe(lambda step: reference.query(step.process, step.name)))
        if wrong is None:
            lockstep.calls_compared += len(order)
            return
        undo()
        if results_agree and wrong.text not in states:
            states.append(wrong.text)
        if nearest is None or results_agree > nearest[0]:
            nearest = (results_agree, wrong)
    calls = [(step, timed) for lane in lanes for step, timed in lane]
    names = " and ".join(sorted({step.name for step, _ in calls}))
    results = "; ".join(f"{step.process}.{step.name} gave {timed.result!r:.120}" for step, timed in calls)
    differences = "; or ".join(states) or nearest[1].text
    raise Finding(f"race of {names}: {nearest[1].kind}", f"no order fits ({results}). In the nearest, {differences}")


def _is_refused_link(lockstep, step, result):
    """Whether a `link` gave `EPERM` for a source that its caller may not link when the race starts.

    ext4 too looks up the source, then the new name, and then checks the permission (`do_linkat`). If both names change
    in between, no order of whole calls gives that error.
    """
    if step.name != "link" or result != "EPERM":
        return False
    undo = lockstep.begin_trial()
    refused = lockstep.reference.call(step.with_arguments(new=f"{step.get('new')}.unused")) == "EPERM"
    undo()
    return refused


def _interleavings(lanes):
    lanes = [lane for lane in lanes if lane]
    if not lanes:
        yield []
    for at, lane in enumerate(lanes):
        for rest in _interleavings([*lanes[:at], lane[1:], *lanes[at + 1 :]]):
            yield [lane[0], *rest]


def _inversions(order):
    """The order in which the calls returned is the likeliest, and any other costs a replay."""
    ends = [timed.ended for _, timed in order]
    return sum(earlier > later for at, earlier in enumerate(ends) for later in ends[at + 1 :])


def watch(lockstep, changes, watchers, rounds=1):
    """One process makes changes while others repeat calls that change nothing, as fast as they can.

    Each of those must see a state that existed while it ran. This gives many more overlaps per second than `race`. A
    path lookup and the rest of a call are two steps on ext4 too, so only errors and file types are compared.
    """
    lockstep.publish_stores()
    changer = resolve_lanes(lockstep, [changes])
    if not changer:
        return
    [(process, changes)] = changer.items()
    watchers = {
        name: [step for step, _ in lane] for name, lane in resolve_lanes(lockstep, watchers).items() if name != process
    }
    changes *= rounds
    for name, lane in watchers.items():
        lockstep.agents[name].start(lane, repeat=True)
    lockstep.agents[process].start([step for step, _ in changes], time.monotonic() + _START_SECONDS)
    made = lockstep.agents[process].wait()
    for name in watchers:
        lockstep.agents[name].stop()
    seen = {name: lockstep.agents[name].wait() for name in watchers}

    def outcomes():
        return {name: [_outcome(lockstep.reference.call(step)) for step in lane] for name, lane in watchers.items()}

    states = [outcomes()]
    for (step, slots), timed in zip(changes, made, strict=True):
        if not lockstep.is_allowed_refusal(step, slots, timed.result):
            wrong = difference(timed.result, lockstep.reference.call(step))
            if wrong:
                raise wrong.as_finding(f"watched {step.name}")
        states.append(outcomes())
    lockstep.streams.lose_track()
    for name, lane in watchers.items():
        for number, timed in enumerate(seen[name]):
            first = sum(change.ended < timed.began for change in made)
            last = sum(change.began < timed.ended for change in made)
            allowed = {state[name][number % len(lane)] for state in states[first : last + 1]}
            if _outcome(timed.result) not in allowed:
                step, outcome = lane[number % len(lane)], _outcome(timed.result)
                detail = f"{step} gave {outcome} during changes {first} to {last}, where ext4 gives {sorted(allowed)}"
                raise Finding(f"watching {step.name}: {outcome}", detail)
        lockstep.calls_compared += len(seen[name])


def storm(lockstep, lanes, seconds):
    """Processes repeat idempotent writes at once. The times that those set must follow the order of the calls."""
    lockstep.publish_stores()
    lanes = {process: [step for step, _ in lane] for process, lane in resolve_lanes(lockstep, lanes).items()}
    for process, lane in lanes.items():
        lockstep.agents[process].start(lane, repeat=True)
    time.sleep(seconds)
    for process in lanes:
        lockstep.agents[process].stop()
    writes = []
    for process, lane in lanes.items():
        expected = [lockstep.reference.call(step) for step in lane]
        for number, timed in enumerate(lockstep.agents[process].wait()):
            if wrong := difference(timed.result, expected[number % len(lane)]):
                raise wrong.as_finding("storm")
            options = lockstep.volume.mounts[process[0]].options
            if not isinstance(timed.result, Errno) and not rules.the_kernel_stamps_cached_writes(options):
                writes.append(timed)
            lockstep.calls_compared += 1
    check_write_order(writes)


def _outcome(result):
    if isinstance(result, Errno):
        return result
    if isinstance(result, Attributes):
        return f"type {stat.S_IFMT(result.mode):o}"
    return "success"
