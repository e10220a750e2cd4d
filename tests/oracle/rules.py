"""The differences from ext4 that the tester allows. Each function is one rule, which one row of docs/design/promises.md names.

A new rule needs evidence from the kernel's source that FUSE gives the mount no way to behave as ext4 does, or a promise
of docs/reference/semantics.md that demands the difference. No other file may skip, prepare or repeat a call for the mount's sake.
"""

import os
import stat

import linux
from program import Step
from results import CLOCK_NS_MIN, Attributes

# The leader fences after 10 s of silence. The rest is for a loaded machine, and for finding the leader again.
_HARMLESS_SILENCE_SECONDS = 3
# The leader waits 0.5 s for a host, which it counts in ticks.
_ANNOUNCEMENT_SECONDS = 0.4
# The errors of the checks that the kernel makes itself before it asks a mount for a new name.
_REFUSALS = ("EACCES", "EPERM", "EINVAL", "ENOTDIR", "EISDIR", "ENOTEMPTY", "ENAMETOOLONG")

# ---- calls that the tester leaves out ----


def range_locks_on_directories_are_local(step, file):
    return step.name in ("lock", "test_lock") and stat.S_ISDIR(file.mode)


def a_removed_directory_has_no_token(step, file):
    return step.name == "flock" and stat.S_ISDIR(file.mode) and file.links == 0


def old_kernels_lack_tmpfile(step: Step) -> bool:
    return not linux.HAS_FUSE_TMPFILE and "TMPFILE" in str(step.get("flags"))


def old_kernels_cannot_zero_a_range(step: Step) -> bool:
    return linux.VERSION < (5, 14) and step.name == "fallocate" and "ZERO_RANGE" in step.get("mode", "")


def old_kernels_cache_a_write_to_a_set_group_id_file(step: Step, file: Attributes, mount_options: str) -> bool:
    """Applies only if the file is not group-executable, so that the bit grants nothing."""
    is_cached = linux.VERSION < (5, 11) and "writeback_cache" in mount_options and step.name == "write"
    return is_cached and step.get("user", 0) != 0 and file.mode & (stat.S_ISGID | stat.S_IXGRP) == stat.S_ISGID


def old_ext4_ignores_a_punch_beyond_the_end(step: Step, file: Attributes) -> bool:
    is_punch = step.name == "fallocate" and "PUNCH_HOLE" in step.get("mode", "")
    return linux.VERSION <= (6, 1) and is_punch and step.get("offset") >= file.size


def an_empty_chown_needs_no_permission(step):
    return step.name == "chown" and step.get("user", 0) != 0 and step.get("owner") == step.get("group") == -1


def a_removed_directory_keeps_an_earlier_parent(step, anchors, earlier_calls):
    """Applies to `..` from a removed directory that another host may have moved first."""
    return (
        any(".." in step.get(name, "").split("/") for name in ("path", "new"))
        and any(stat.S_ISDIR(file.mode) and file.links == 0 for file, _ in anchors)
        and any(earlier.name == "rename" and earlier.host != step.host for earlier in earlier_calls)
    )


def a_cached_inode_keeps_its_handle(step, mode, file):
    """Applies to the stale handle of a file with this mode, if opening it sends the mount no request to open."""
    flags = step.get("flags")
    asks_mount = "PATH" not in flags and (stat.S_ISREG(mode) or (stat.S_ISDIR(mode) and flags == "RDONLY"))
    return file is None and not asks_mount


def equal_renames_need_an_unused_retry(racing_calls):
    """The tester makes these calls on new threads, of which no mount has had a call repeated."""
    names = [os.path.basename(step.get("new").rstrip("/")) for step in racing_calls if step.name == "rename"]
    return len(set(names)) < len(names)


def a_killed_pid_namespace_may_leave_calls_hanging(contained):
    """The tester aborts the connection of such a mount, as `umount -f` does."""
    return contained == "mount"


# ---- calls that the tester changes; each rule returns the call to make ----


def an_unseen_caller_has_only_its_primary_group(step):
    """User 1 has no supplementary group."""
    return step.with_arguments(user=1) if step.get("user") else step


def io_uring_does_not_move_the_position(step, mount_options, flags, earlier_calls):
    """Applies to a descriptor that may have been opened with `O_WRONLY` and `O_APPEND`, whatever `fcntl` has done since."""
    opens = (set(str(earlier.get("flags")).split("|")) for earlier in earlier_calls if earlier.process == step.process)
    may_be_direct = flags & os.O_ACCMODE == os.O_WRONLY and any({"WRONLY", "APPEND"} <= names for names in opens)
    if "exclusive" in mount_options or "writeback_cache" in mount_options or not may_be_direct:
        return step
    uses_position = step.name in ("read", "write") and step.get("offset") is None
    return step.with_arguments(offset=0) if step.get("ring") and uses_position else step


def a_stop_signal_ends_a_wait_for_an_outage(step, is_unseen):
    """Applies while a server or a host is silent. No other handled signal may end a seen caller's call even then."""
    if is_unseen:
        return step.with_arguments(signal=None)
    return step.with_arguments(signal="USR1") if step.get("signal") in ("INT", "TERM", "QUIT") else step


# ---- losses that a mount must report ----


def a_replaced_mount_stays_out(silent_seconds, live_rivals):
    """`live_rivals` are the hosts that meanwhile want its lock, or overwrite files."""
    return silent_seconds > _HARMLESS_SILENCE_SECONDS and bool(live_rivals)


def a_fence_may_fail_the_call_in_flight(errors, silent_seconds, live_rivals):
    """`errors` has all errors of one process on a silent host."""
    return errors == ["EIO"] and silent_seconds > _HARMLESS_SILENCE_SECONDS and bool(live_rivals)


def cached_writes_are_refused_at_close(mount_options):
    """Jobs do not fill the volume of such a mount."""
    return "writeback_cache" in mount_options


# ---- errors that a mount may return; the call then has no effect ----


def ranges_cannot_be_collapsed_or_inserted(step):
    """The mount must refuse these."""
    return step.name == "fallocate" and step.get("mode") in ("COLLAPSE_RANGE", "INSERT_RANGE")


def removed_inodes_are_stale(step, error, anchors):
    """`anchors` has the attributes and open flags of each descriptor or working directory that the call starts at."""
    changes = ("chmod", "chown", "utimens", "setxattr", "removexattr", "set_acl")
    needs_stored_inode = step.name in (*changes, "getxattr", "listxattr")
    return error == "ESTALE" and any(
        file.links == 0 and (flags & os.O_PATH or (needs_stored_inode and not stat.S_ISREG(file.mode)))
        for file, flags in anchors
    )


def a_handle_ends_with_the_last_name(error, file):
    """ext4 keeps it valid while the file is in use."""
    return error == "ESTALE" and file is not None and file.links == 0


def a_removed_directory_may_give_another_error(step, error, slots):
    """Applies to a call that makes a name in a removed directory. ext4 refuses that with ENOENT before other checks."""
    if step.name in ("rename", "link"):
        path, at = step.get("new"), step.get("new_at")
    elif step.name in ("mkdir", "mknod", "symlink", "put") or (step.name == "open" and "CREAT" in step.get("flags")):
        path, at = step.get("path"), step.get("at")
    else:
        return False
    directory = slots["fds"][at][0] if at in slots["fds"] else slots["cwd"]
    stays_within = not path.startswith("/") and ".." not in path.split("/")
    return error in _REFUSALS and stays_within and stat.S_ISDIR(directory.mode) and directory.links == 0


def a_page_with_unfinished_stores_stays_on_its_host(inode, open_for_writing):
    """The tester finishes the stores into a file before each call of another host that has it open for writing."""
    return inode in open_for_writing


# ---- results that may be late; the tester repeats the call until it agrees ----


def cached_pages_show_stores_after_their_write_back(step):
    """The tester finishes other hosts' stores before such a call.

    If their mapping has ended without that, and this host only reads the file, it calls `fstat` first or repeats a load.
    """
    return _sends_no_request(step)


def stores_set_the_time_at_write_back(step, file):
    """The tester calls `msync` around a store into a file whose `mtime` it compares."""
    return step.name == "store" and file.mtime < CLOCK_NS_MIN


def a_slow_host_may_miss_an_announcement(step, recent_waits):
    """`recent_waits` has the seconds that other hosts' latest calls took. The tester then calls `fstat` first.

    A change waits for its announcement, so only one that has waited out the bound can have left this host behind.
    """
    return _sends_no_request(step) and any(seconds >= _ANNOUNCEMENT_SECONDS for seconds in recent_waits)


def getcwd_follows_within_a_second(step):
    """There is no bound for a caller that the mount cannot see, so the tester leaves its call out."""
    return step.name == "getcwd"


def a_directorys_lock_may_be_refused_for_a_moment(step, found, slots):
    file, _ = slots["fds"].get(step.get("fd"), (None, 0))
    return step.name == "flock" and found == "EAGAIN" and file is not None and stat.S_ISDIR(file.mode)


def the_last_close_is_asynchronous(step, found, earlier_calls):
    """Before a race, the tester waits until the locks of closed files are gone."""
    closes = ("close", "exit", "munmap", "finish")
    if step.name in ("lock", "flock", "test_lock") and not any(earlier.name in closes for earlier in earlier_calls):
        return False
    if step.name == "test_lock":
        return found is True
    if step.name == "probe_handle" and isinstance(found, Attributes):
        return stat.S_ISREG(found.mode) and found.links == 0
    return isinstance(found, str) and found in ("EAGAIN", "EBUSY", "ETXTBSY")


def a_new_owner_may_be_refused_until_a_stat(step, found, earlier_calls):
    """The tester calls `stat` before it repeats the call, or starts it in a race."""
    is_refused = isinstance(found, str) and found == "EPERM" and step.get("user", 0) != 0
    return is_refused and any(earlier.name == "chown" and earlier.host != step.host for earlier in earlier_calls)


def the_mounts_own_walk_keeps_it_busy(said):
    """`said` is the output of a failed `umount`."""
    return "target is busy" in said


def blocks_are_counted_at_the_flush(step):
    return step.name == "audit"


# ---- values that are not compared ----


def reads_may_not_set_the_access_time(found, expected):
    return max(found.atime, expected.atime) >= CLOCK_NS_MIN


def ext4_counts_more_blocks(found, expected):
    return not stat.S_ISREG(expected.mode) or found.blocks < expected.blocks


def pipes_keep_their_times(file):
    return stat.S_ISFIFO(file.mode)


def the_kernel_stamps_cached_writes(mount_options):
    return "writeback_cache" in mount_options


def simultaneous_appends_leave_low_positions(step, flags):
    """Applies in races."""
    return _appends(step, flags)


def a_remote_truncation_leaves_high_positions(step, flags, earlier_calls):
    """Another host may have shrunk the file since this descriptor's `open` or last `fstat`."""
    for earlier in reversed(earlier_calls):
        if earlier.name in ("open", "stat") and (earlier.process, earlier.get("fd")) == (step.process, step.get("fd")):
            break
        if earlier.host != step.host and (earlier.name in ("truncate", "put") or "TRUNC" in str(earlier.get("flags"))):
            return _appends(step, flags)
    return False


def _sends_no_request(step):
    """Whether the kernel goes by its own size and pages."""
    return step.name in ("send", "copy", "load", "map_privately") or (step.name == "read" and step.get("ring", False))


def _appends(step, flags):
    return step.name == "write" and (bool(flags & os.O_APPEND) or "APPEND" in step.get("flags", ""))
