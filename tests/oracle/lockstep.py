"""Makes each call on a mount and on ext4, and raises a Finding if the results differ in a way that no rule allows."""

import os
import time
from collections import deque

import rules
from agent import Agents
from compare import Clocks, difference
from jobs import JobProcess
from mappings import Mappings
from program import call
from reference import Reference, auditor
from results import Errno, Finding
from streams import Streams


class Lockstep:
    def __init__(self, volume, ext4, lag_seconds):
        self._lag_seconds = lag_seconds
        self.volume = volume
        self.agents = Agents(volume.root_of, JobProcess, lambda host: volume.mounts[host].contained == "callers")
        self.reference = Reference(ext4)
        self.streams = Streams(self.reference)
        self._mappings = Mappings(self.reference)
        self._clocks = Clocks()
        # The host of each of the latest calls, and the seconds that it took.
        self._durations = deque(maxlen=12)
        self._is_new = True
        self._was_shared = False
        # What ext4 had at each snapshot, by name.
        self.snapshots = {}
        self.calls_compared = 0

    def close(self):
        # Agents that wait for a mount can only end after it.
        self.volume.remove_mounts()
        self.agents.end()
        self.reference.close()
        self.volume.delete()

    # ---- hosts ----

    @property
    def hosts(self):
        return sorted(self.volume.mounts)

    def mount(self, host, options="", contained=None, cached=False):
        self.volume.mount(host, options, contained, cached)
        self._was_shared |= not self._is_new
        if self._is_new:
            self._is_new = False
            self.call(call(auditor(host), "chmod", path="/", mode=0o777))

    def unmount(self, host):
        for process in self.agents.processes(host):
            self._expect_success(call(process, "exit"))
        self.forget(host)
        self.volume.unmount(host)

    def forget(self, host):
        """Ends a host's processes."""
        self.agents.end(host)
        self.reference.end_host(host)
        self.streams.end_host(host)
        self._mappings.end_host(host)

    def publish_stores(self, is_due=lambda _host, _inode: True):
        for step in self._mappings.finish(is_due):
            self._expect_success(step)
            self.reference.call(step)

    def sync(self):
        """Makes everything durable."""
        self.publish_stores()
        for host in self.hosts:
            self.volume.mounts[host].sync()

    def _expect_success(self, step):
        result = self.agents.call(step)
        if isinstance(result, Errno):
            raise Finding(f"{step.name}: {result} instead of success", str(step))

    # ---- calls ----

    def is_unseen(self, step):
        """Whether the caller is outside its mount's PID namespace."""
        return self.volume.mounts[step.host].contained == "mount"

    def resolve(self, step):
        """The call as it applies now and its process's slots, or None if it is to be skipped."""
        if step.host not in self.volume.mounts or rules.an_empty_chown_needs_no_permission(step):
            return None
        if rules.old_kernels_lack_tmpfile(step) or rules.old_kernels_cannot_zero_a_range(step):
            return None
        if self.is_unseen(step):
            if self._was_shared and rules.getcwd_follows_within_a_second(step):
                return None
            step = rules.an_unseen_caller_has_only_its_primary_group(step)
        slots = self.reference.slots(step.process)
        _, flags = slots["fds"].get(step.get("fd"), (None, os.O_RDONLY))
        options = self.volume.mounts[step.host].options
        step = rules.io_uring_does_not_move_the_position(step, options, flags, self.reference.history)
        step = self.reference.resolve(step, slots)
        if step is None:
            return None
        if rules.a_removed_directory_keeps_an_earlier_parent(step, _anchors(step, slots), self.reference.history):
            return None
        handle = slots["handles"].get(step.get("handle"))
        if handle and self._was_shared and rules.a_cached_inode_keeps_its_handle(step, *handle):
            return None
        if step.get("fd") in slots["fds"]:
            file, flags = slots["fds"][step.get("fd")]
            if rules.range_locks_on_directories_are_local(step, file):
                return None
            if rules.a_removed_directory_has_no_token(step, file) or rules.old_ext4_ignores_a_punch_beyond_the_end(step, file):
                return None
            if rules.old_kernels_cache_a_write_to_a_set_group_id_file(step, file, options):
                return None
        return step, slots

    def call(self, step, perform=None):
        """Returns ext4's result, or None if the call was skipped. `perform` makes the call on the mount."""
        resolved = self.resolve(step)
        if resolved is None:
            return None
        step, slots = resolved
        view = slots["views"].get(step.get("view"))
        is_timed = view is not None and rules.stores_set_the_time_at_write_back(step, view[0])
        if is_timed:
            self.publish_stores()
            # ext4 sets the time only in the fault on a clean page (`ext4_page_mkwrite`), and an unlock cleans none.
            self.reference.call(call(step.process, "msync", view=step.get("view")))
        self._prepare(step, slots)
        began = time.monotonic()
        found = (perform or self.agents.call)(step)
        self._durations.append((step.host, time.monotonic() - began))
        if self.is_allowed_refusal(step, slots, found):
            return None
        expected = self.reference.call(step)
        self.calls_compared += 1
        if self._has_stale_position(step, slots, found, expected):
            found["position"] = expected["position"]
            self._expect_success(
                call(step.process, "seek", fd=step.get("fd"), offset=expected["position"], whence="SET")
            )
        if step.name == "readdir" and not isinstance(found, Errno):
            self.streams.check(step, found)
        else:
            found = self._converge(step, slots, found, expected)
        self._clocks.check(found, self.volume.mounts[step.host].options)
        self._mappings.after(step, slots, expected)
        if is_timed:
            self.publish_stores()
        self.streams.after(step, expected)
        return expected

    def _prepare(self, step, slots):
        """Does what a program must do where a rule says that a mount lags."""
        if self._mappings.has_unfinished_stores():
            written = self.open_for_writing(step.host)
            is_unasked = rules.cached_pages_show_stores_after_their_write_back(step)
            self.publish_stores(
                lambda host, inode: (
                    host != step.host and (is_unasked or rules.a_page_with_unfinished_stores_stays_on_its_host(inode, written))
                )
            )
        if self._was_shared and self._may_have_old_pages(step, slots):
            self.stat_operands(step)

    def _may_have_old_pages(self, step, slots):
        waits = [seconds for host, seconds in self._durations if host != step.host]
        if rules.a_slow_host_may_miss_an_announcement(step, waits):
            return True
        file, _ = slots["views"].get(step.get("view")) or slots["fds"].get(step.get("fd"), (None, 0))
        return (
            rules.cached_pages_show_stores_after_their_write_back(step)
            and file is not None
            and file.inode in self._mappings.ended_unsynced_elsewhere(step.host) - self.open_for_writing(step.host)
        )

    def _has_stale_position(self, step, slots, found, expected):
        if step.name != "write" or isinstance(found, Errno) or isinstance(expected, Errno):
            return False
        _, flags = slots["fds"][step.get("fd")]
        is_too_high = found["position"] > expected["position"]
        return is_too_high and rules.a_remote_truncation_leaves_high_positions(step, flags, self.reference.history)

    def _converge(self, step, slots, found, expected):
        deadline = time.monotonic() + self._lag_seconds
        while wrong := difference(found, expected):
            if not self._may_be_late(step, slots, found) or time.monotonic() > deadline:
                raise wrong.as_finding(step.name)
            time.sleep(0.02)
            if rules.a_new_owner_may_be_refused_until_a_stat(step, found, self.reference.history):
                self.stat_operands(step)
            found = self.agents.call(step)
        return found

    def stat_operands(self, step):
        for where in ({"fd": "fd"}, {"path": "path", "at": "at"}, {"path": "new", "at": "new_at"}):
            arguments = {name: step.get(argument) for name, argument in where.items()}
            if arguments.get("path") or arguments.get("fd") in self.reference.slots(step.process)["fds"]:
                for follow in (False, True):
                    self.agents.call(call(step.process, "stat", follow=follow, **arguments))

    def _may_be_late(self, step, slots, found):
        history = self.reference.history
        if rules.the_last_close_is_asynchronous(step, found, history):
            return True
        return self._was_shared and (
            (step.name == "load" and self._may_have_old_pages(step, slots))
            or rules.getcwd_follows_within_a_second(step)
            or rules.a_directorys_lock_may_be_refused_for_a_moment(step, found, slots)
            or rules.a_new_owner_may_be_refused_until_a_stat(step, found, history)
        )

    def is_allowed_refusal(self, step, slots, found):
        if rules.ranges_cannot_be_collapsed_or_inserted(step):
            if not isinstance(found, Errno):
                raise Finding("fallocate: accepts an unsupported mode", str(step))
            return found == "EOPNOTSUPP"
        if not isinstance(found, Errno):
            return False
        if rules.removed_inodes_are_stale(step, found, _anchors(step, slots)):
            return True
        if rules.a_handle_ends_with_the_last_name(found, _file_of_handle(step, slots)):
            return True
        return self._was_shared and rules.a_removed_directory_may_give_another_error(step, found, slots)

    def open_files(self, host):
        """The attributes of each file that a host has open or mapped, and whether it may write to it."""
        for process in self.reference.processes(host):
            slots = self.reference.slots(process)
            yield from ((file, flags & os.O_ACCMODE != os.O_RDONLY) for file, flags in slots["fds"].values())
            # A mapping keeps its descriptor's rights, which may exceed its own.
            yield from ((file, True) for file, _ in slots["views"].values())

    def open_for_writing(self, host):
        return {file.inode for file, writable in self.open_files(host) if writable}

    def begin_trial(self):
        """Returns a function that undoes the calls on ext4 from now on. Trials do not nest.

        Undoing builds a new tree, with other inode numbers.
        """
        mark, before = self.reference.mark(), self._inodes_in_use()

        def undo():
            self.reference.return_to(mark)
            self._mappings.renumber(dict(zip(before, self._inodes_in_use(), strict=True)))
            self.streams.lose_track()

        return undo

    def _inodes_in_use(self):
        return [file.inode for host in self.hosts for file, _ in self.open_files(host)]

    def audit(self, host):
        self.call(call(auditor(host), "audit"))

    def audit_blocks(self, host):
        """Compares `st_blocks` too."""
        self.sync()
        step = call(auditor(host), "audit")
        expected, deadline = self.reference.query(step.process, "audit"), time.monotonic() + self._lag_seconds
        while wrong := difference(self.agents.call(step), expected, blocks=True):
            is_late = wrong.kind.endswith("blocks") and rules.blocks_are_counted_at_the_flush(step)
            if not is_late or time.monotonic() > deadline:
                raise wrong.as_finding("audit")
            time.sleep(0.2)


def _file_of_handle(step, slots):
    return slots["handles"].get(step.get("handle"), (0, None))[1]


def _anchors(step, slots):
    anchors = [slots["fds"][step.get(name)] for name in ("fd", "at", "new_at") if step.get(name) in slots["fds"]]
    paths = [step.get(name) for name, at in (("path", "at"), ("new", "new_at")) if step.get(at) is None]
    if any(path and not path.startswith("/") for path in paths):
        anchors.append((slots["cwd"], 0))
    return anchors
