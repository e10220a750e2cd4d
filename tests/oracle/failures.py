"""Hosts that die or fall silent, and servers that stall. docs/reference/semantics.md has the promises that judge the outcome."""

import contextlib
import time
from dataclasses import replace

import rules
from agent import HANG_SECONDS
from compare import difference
from durability import History
from outages import expect_working, has_kept_everything, in_outage, silence
from program import call
from races import resolve_lanes
from reference import auditor
from results import Errno, Finding, findings_of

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
    _expect_no_failure([call(auditor(victim), "audit")], trees, what)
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
    lockstep.publish_stores()
    lanes = resolve_lanes(lockstep, lanes)
    lanes = {process: [in_outage(lockstep, step) for step, _ in lane] for process, lane in lanes.items()}
    for process, lane in lanes.items():
        lockstep.agents[process].start(lane, repeat=True)
    time.sleep(delay)
    mount = lockstep.volume.mounts[host]
    if rules.a_killed_pid_namespace_may_leave_calls_hanging(mount.contained):
        mount.remove()
    mount.kill_and_wait(_PROMPT_SECONDS)
    for process in lanes:
        lockstep.agents[process].stop()
    for process in lanes:
        if process[0] == host:
            lockstep.agents[process].wait(_PROMPT_SECONDS)
    _bury(lockstep, host, fence=True)
    for process, lane in lanes.items():
        if process[0] != host:
            _expect_no_failure(lane, [timed.result for timed in lockstep.agents[process].wait()], "kill")
    for process in lockstep.agents.processes():
        step = call(process, "exit")
        _expect_no_failure([step], [lockstep.agents.call(step)], "kill")
    _agreed_tree(lockstep, host, "kill")


def _expect_no_failure(lane, results, what):
    for number, result in enumerate(results):
        step = lane[number % len(lane)]
        nodes = result.values() if step.name == "audit" else [{"result": result}]
        for error in (value for node in nodes for value in node.values() if isinstance(value, Errno)):
            if error in _BROKEN:
                raise Finding(f"{what}: {step.name} on another host gives {error}", str(step))


def freeze(lockstep, calls, reads, host, delay, seconds, how="freeze", also=""):
    """A host makes calls and falls silent, while another only reads. It returns when the reads end, or after `seconds`.

    The hosts in `also` share the outage. The reads may see an earlier state. Afterwards every mount must work, and
    nothing may be missing.
    """
    for step in calls:
        lockstep.call(step)
    # ext4 does not repeat the reads, so they must not release a process's locks.
    reads = [replace(step, process=auditor(step.host)) for step in reads if step.host in set(lockstep.hosts) - {host}]
    if not reads:
        return
    reader = lockstep.agents[reads[0].process]
    silent = [other for other in lockstep.hosts if other in host + also]
    time.sleep(delay)
    with silence(lockstep, silent, how):
        reader.start(reads)
        reader.is_done(seconds)
    _expect_no_failure(reads, [timed.result for timed in reader.wait()], how)
    with findings_of(f"after a {how}"):
        for woken in silent:
            expect_working(lockstep, woken)
            lockstep.audit(woken)
            lockstep.volume.mounts[woken].sync()
        lockstep.audit(reads[0].host)


def take_over(lockstep, calls, writes, host, delay, how="freeze"):
    """A host makes calls and falls silent. What another host then writes and syncs must survive its return (P4).

    The woken mount either reports a loss, or has lost nothing.
    """
    for step in calls:
        lockstep.call(step)
    lockstep.publish_stores()
    writes = [step for step in writes if step.host != host and step.host in lockstep.hosts]

    def contents():
        return {
            step.get("path"): lockstep.agents.call(call(step.process, "get", path=step.get("path"))) for step in written
        }

    time.sleep(delay)
    began = time.monotonic()
    with silence(lockstep, [host], how):
        results = [lockstep.agents.call(step) for step in writes]
        _expect_no_failure(writes, results, "take_over")
        written = [step for step, result in zip(writes, results, strict=True) if not isinstance(result, Errno)]
        before = contents()
    may_stay_out = rules.a_replaced_mount_stays_out(time.monotonic() - began, {step.host for step in written})
    with findings_of("take_over"):
        if may_stay_out and not has_kept_everything(lockstep, host):
            # Its programs' last closes make the kernel and the mount send all that they still have.
            for process in lockstep.agents.processes(host):
                lockstep.agents.call(call(process, "exit"))
            time.sleep(2)
        else:
            for step in written:
                lockstep.reference.call(step)
            expect_working(lockstep, host)
            for other in lockstep.hosts:
                lockstep.audit(other)
        if wrong := difference(contents(), before):
            raise wrong.as_finding("a woken host changed another's file")


def stall(lockstep, calls, role, seconds):
    """A server stops answering when a call begins. The call may wait, but one that only submits reads must not."""

    def perform(step):
        agent = lockstep.agents[step.process]
        must_not_wait = role == "storage" and step.name == "submit"
        with lockstep.volume.cluster.stalled(role):
            agent.start([in_outage(lockstep, step)])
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
