"""Hosts that die or freeze, and servers that stall. docs/semantics.md has the promises that judge the outcome."""

import contextlib
import time
from dataclasses import replace

from agent import HANG_SECONDS
from compare import difference
from durability import History
from program import call
from races import resolve_lanes
from reference import auditor
from results import Errno, Finding

# How long something that needs no other process may take on a loaded machine.
_PROMPT_SECONDS = 15
# The errors of a broken mount, which ext4 gives for no call of these programs.
_BROKEN = ("EIO", "ESTALE", "ENOTCONN", "ECONNABORTED", "EINTR")


def _audit(lockstep, host):
    return lockstep.agents.call(call(auditor(host), "audit"))


def _bury(lockstep, host, fence):
    """Removes a host that was killed. Without `fence`, the others wait until they fence it."""
    mount = lockstep.volume.mounts[host]
    lockstep.volume.remove(host)
    lockstep.agents.end(host)
    if fence:
        mount.fence()


def _agreed_tree(lockstep, victim, what):
    """The tree as the survivors see it, and then the victim after its restart. All must see the same."""
    trees = [_audit(lockstep, host) for host in lockstep.hosts]
    lockstep.volume.mount(victim, "")
    trees.append(_audit(lockstep, victim))
    for tree in trees[1:]:
        if wrong := difference(tree, trees[0]):
            raise wrong.as_finding(f"{what}: the hosts disagree")
    return trees[0]


def crash(lockstep, calls, host, delay=0.0, fence=True):
    """Everything is durable, one host makes calls, and it loses power `delay` seconds later."""
    lockstep.sync()
    with contextlib.closing(History(lockstep, host)) as history:
        for step in calls:
            history.call(step)
        time.sleep(delay)
        lockstep.volume.mounts[host].kill()
        _bury(lockstep, host, fence)
        history.check(_agreed_tree(lockstep, host, "crash"), "crash")


def kill(lockstep, lanes, host, delay):
    """A mount is killed while all lanes repeat their calls. Its programs must not hang, and the others see no error."""
    lockstep.sync()
    lanes = {process: [step for step, _ in lane] for process, lane in resolve_lanes(lockstep, lanes).items()}
    for process, lane in lanes.items():
        lockstep.agents[process].start(lane, repeat=True)
    time.sleep(delay)
    lockstep.volume.mounts[host].kill_and_wait(_PROMPT_SECONDS)
    for process in lanes:
        lockstep.agents[process].stop()
    for process in lanes:
        if process[0] == host:
            lockstep.agents[process].wait(_PROMPT_SECONDS)
    _bury(lockstep, host, fence=True)
    for process, lane in lanes.items():
        if process[0] != host:
            _expect_no_failure(lane, lockstep.agents[process].wait(), "kill")
    for process in lockstep.agents.processes():
        lockstep.agents.call(call(process, "exit"))
    _agreed_tree(lockstep, host, "kill")


def _expect_no_failure(lane, results, what):
    for number, timed in enumerate(results):
        step = lane[number % len(lane)]
        nodes = timed.result.values() if step.name == "audit" else [{"result": timed.result}]
        for error in (value for node in nodes for value in node.values() if isinstance(value, Errno)):
            if error in _BROKEN:
                raise Finding(f"{what}: {step.name} on another host gives {error}", str(step))


def freeze(lockstep, calls, reads, host, delay, seconds):
    """A host makes calls and freezes, while another only reads. It wakes when the reads end, or after `seconds`.

    The reads may see an earlier state. Afterwards nothing may be missing.
    """
    for step in calls:
        lockstep.call(step)
    lockstep.publish_stores()
    # ext4 does not repeat the reads, so they must not release a process's locks.
    reads = [replace(step, process=auditor(step.host)) for step in reads]
    readers = {process: lane for process, lane in resolve_lanes(lockstep, [reads]).items() if process[0] != host}
    # A fence deletes the files that only the fenced host kept alive (docs/reference-mount.md).
    if not readers or any(file.links == 0 for file, _ in lockstep.open_files(host)):
        return
    [(process, lane)] = readers.items()
    reads, reader, mount = [step for step, _ in lane], lockstep.agents[process], lockstep.volume.mounts[host]
    time.sleep(delay)
    mount.freeze()
    reader.start(reads)
    reader.is_done(seconds)
    mount.thaw()
    _expect_no_failure(reads, reader.wait(), "freeze")
    try:
        lockstep.audit(host)
        mount.sync()
        lockstep.audit(process[0])
    except Finding as finding:
        raise Finding(f"after a freeze, {finding.signature}", finding.detail) from None


def take_over(lockstep, calls, writes, host, delay):
    """A host makes calls and freezes. What another host then writes and syncs must survive its waking (P4)."""
    # A process cannot start in a mount that has been fenced.
    lockstep.agents.call(call(auditor(host), "describe_descriptors"))
    for step in calls:
        lockstep.call(step)
    writes = [step for step in writes if step.host != host and step.host in lockstep.hosts]
    mount = lockstep.volume.mounts[host]
    time.sleep(delay)
    mount.freeze()
    written = [step for step in writes if not isinstance(lockstep.agents.call(step), Errno)]

    def contents():
        return {
            step.get("path"): lockstep.agents.call(call(step.process, "get", path=step.get("path"))) for step in written
        }

    before = contents()
    mount.thaw()
    # Whether this fails depends on what the other host touched.
    _audit(lockstep, host)
    time.sleep(2)
    if wrong := difference(contents(), before):
        raise wrong.as_finding("take_over: a woken host changed another's file")


def stall(lockstep, calls, role, seconds):
    """A server stops answering when a call begins. The call may wait, but one that only submits reads must not."""

    def perform(step):
        agent = lockstep.agents[step.process]
        must_not_wait = role == "storage" and step.name == "submit"
        with lockstep.volume.cluster.stalled(role):
            agent.start([step])
            has_returned = agent.is_done(_PROMPT_SECONDS / 2 if must_not_wait else seconds)
        result = agent.wait(HANG_SECONDS)[0].result
        if must_not_wait and not has_returned:
            raise Finding("submit: waits for the storage nodes", str(step))
        return result

    for step in calls:
        if step.name == "submit":
            # An open may have to wait for another host's flush.
            lockstep.sync()
        lockstep.call(step, perform)
        if step.name == "submit":
            lockstep.call(call(step.process, "reap"))


def replace_worker(lockstep, calls, host, how):
    """A worker is killed or upgraded while a call begins (P9)."""

    def perform(step):
        lockstep.agents[step.process].start([step])
        lockstep.volume.mounts[host].replace_worker(how)
        return lockstep.agents[step.process].wait()[0].result

    for step in calls:
        lockstep.call(step, perform)
