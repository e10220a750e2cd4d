"""Snapshots, as a mount shows them in `.snapshots`. Each must equal what ext4 had when it was taken."""

from compare import difference
from program import call
from reference import auditor
from results import Attributes, Finding


def take(lockstep, name):
    """Takes a snapshot, and keeps a copy of all that an audit sees of ext4's tree."""
    if name in lockstep.snapshots or not lockstep.hosts:
        return
    lockstep.publish_stores()
    _administer(lockstep, "volume", "browse-snapshots", "on")
    _administer(lockstep, "snapshot", "create", name)
    lockstep.snapshots[name] = lockstep.reference.query(auditor(lockstep.hosts[0]), "audit")


def delete(lockstep, name):
    if lockstep.snapshots.pop(name, None) is not None:
        _administer(lockstep, "snapshot", "delete", name, "--yes")


def _administer(lockstep, subject, verb, *arguments):
    done = lockstep.volume.cluster.admin(subject, verb, lockstep.volume.name, *arguments)
    if done.returncode != 0:
        raise Finding(f"{subject} {verb}: fails", done.stderr)


def audit(lockstep, host, how=None):
    """Compares every snapshot with its copy. With `how`, the host's worker is replaced during each comparison."""
    if not lockstep.snapshots:
        return
    agent = lockstep.agents[auditor(host)]
    listed = agent.call(call(auditor(host), "list_snapshots"))
    if wrong := difference(listed, sorted(lockstep.snapshots)):
        raise wrong.as_finding("the list of snapshots")
    for name, expected in lockstep.snapshots.items():
        agent.start([call(auditor(host), "audit", root=f"/.snapshots/{name}")])
        if how:
            lockstep.volume.mounts[host].replace_worker(how)
        found = agent.wait()[0].result
        lockstep.calls_compared += 1
        if wrong := difference(found, _with_time_of(found, expected)):
            raise wrong.as_finding("snapshot")
        if any(node["stat"].inode < 1 << 52 for node in found.values()):
            raise Finding("snapshot: a file has the number of a live one", name)


def _with_time_of(found, expected):
    """A snapshot's own directory shows when the snapshot was taken."""
    root = found["/"]["stat"]
    if not isinstance(root, Attributes):
        return expected
    return expected | {"/": expected["/"] | {"stat": expected["/"]["stat"]._replace(mtime=root.mtime)}}
