"""Hosts that fall silent and return, and whether their mounts work afterwards."""

import contextlib
import time

import rules
from program import call
from reference import auditor
from results import Errno, Finding


@contextlib.contextmanager
def silence(lockstep, hosts, how, lag=0.0):
    """The hosts freeze, or their links are `cut`. They return in their order, `lag` seconds apart."""
    mounts = [lockstep.volume.mounts[host] for host in hosts]
    for host in hosts:
        # A process cannot start in a mount that has been fenced.
        lockstep.agents.call(call(auditor(host), "describe_descriptors"))
    for mount in mounts:
        (mount.cut if how == "cut" else mount.freeze)()
    try:
        yield
    finally:
        for number, mount in enumerate(mounts):
            time.sleep(lag if number else 0)
            (mount.connect if how == "cut" else mount.thaw)()


def in_outage(lockstep, step):
    """The call to make while a host or a server is silent."""
    return rules.a_stop_signal_ends_a_wait_for_an_outage(step, lockstep.is_unseen(step))


def error_of_mount(lockstep, host):
    """The error that a host gets for a new synced file, or None. The file has no name, so the tree stays as it is."""
    result = lockstep.agents.call(call(auditor(host), "try_mount"))
    return result if isinstance(result, Errno) else None


def has_kept_everything(lockstep, host):
    """Whether a mount works, and reports no loss."""
    if error_of_mount(lockstep, host):
        return False
    try:
        lockstep.volume.mounts[host].sync()
    except Finding as finding:
        if not finding.signature.endswith("fails"):
            raise
        return False
    return True


def expect_working(lockstep, host, refusals=()):
    """The mount takes new data, and each descriptor from before still shows what ext4's does."""
    error = error_of_mount(lockstep, host)
    if error and error not in refusals:
        raise Finding(f"a mount gives {error}", f"that of host {host}. {lockstep.volume.mounts[host].why_it_is_out()}")
    for process in lockstep.reference.processes(host):
        lockstep.call(call(process, "describe_descriptors"))
