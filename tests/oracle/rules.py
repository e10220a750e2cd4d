"""The differences from ext4 that the tester allows. Each function is one rule, which one row of docs/posix.md names.

A new rule needs evidence from the kernel's source that FUSE gives the mount no way to behave as ext4 does.
"""

import os
import stat

import linux
from results import CLOCK_NS_MIN, Attributes

_REQUEST_PAGES = 256
_CHUNK_BYTES = 4 << 20
# The errors of the checks that the kernel makes itself before it asks a mount for a new name.
_REFUSALS = ("EACCES", "EPERM", "EINVAL", "ENOTDIR", "EISDIR", "ENOTEMPTY", "ENAMETOOLONG")

# ---- calls that the tester leaves out ----


def directory_locks_are_local(step, file):
    return step.name in ("flock", "lock", "test_lock") and stat.S_ISDIR(file.mode)


def old_kernels_cannot_map_an_appending_descriptor(step, flags):
    return linux.VERSION < (6, 6) and step.name == "mmap" and bool(flags & os.O_APPEND)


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


def long_writes_are_not_atomic(step, flags, position):
    """Applies in races: to a write of several requests, and to a change of several chunks. Appends are atomic."""
    if step.name not in ("write", "fallocate") or _appends(step, flags):
        return False
    start, size = step.get("offset", position), step.get("size")
    pages = step.get("pieces", 1) + size // linux.PAGE + 1
    return (step.name == "write" and pages > _REQUEST_PAGES) or start // _CHUNK_BYTES != (start + size) // _CHUNK_BYTES


def equal_renames_need_an_unused_retry(racing_calls):
    """The tester makes these calls on new threads, of which no mount has had a call repeated."""
    names = [os.path.basename(step.get("new").rstrip("/")) for step in racing_calls if step.name == "rename"]
    return len(set(names)) < len(names)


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


def shared_memory_stays_on_one_host(step, error, is_shared_memory_elsewhere):
    """Another host has stored through a mapping without `msync`, and still has the file open."""
    refusable = ("open", "reopen", "probe", "put", "direct", "aio", "submit", "truncate", "lock", "flock")
    return error == "EBUSY" and step.name in (*refusable, "open_handle", "probe_handle") and is_shared_memory_elsewhere()


# ---- results that may be late; the tester repeats the call until it agrees ----


def mappings_follow_within_a_second(step, has_just_locked):
    """The tester also calls `msync` for a host before another host uses the file, unless the host has unlocked it."""
    return step.name in ("load", "map_privately") and not has_just_locked


def stores_set_the_time_at_write_back(step, file):
    """The tester calls `msync` around a store into a file whose `mtime` it compares."""
    return step.name == "store" and file.mtime < CLOCK_NS_MIN


def sendfile_follows_within_a_second(step):
    """The tester calls `fstat` before a transfer that it cannot repeat."""
    return step.name in ("send", "copy")


def sendfile_may_stop_at_the_old_size_until_fstat(step, found, expected):
    return step.name == "send" and isinstance(found, bytes) and isinstance(expected, bytes) and len(found) < len(expected)


def getcwd_follows_within_a_second(step):
    return step.name == "getcwd"


def the_last_close_is_asynchronous(step, found):
    if step.name == "test_lock":
        return found is True
    if step.name == "probe_handle" and isinstance(found, Attributes):
        return stat.S_ISREG(found.mode) and found.links == 0
    return isinstance(found, str) and found in ("EAGAIN", "EBUSY", "ETXTBSY")


def a_new_owner_may_be_refused_until_a_stat(step, found):
    """The tester calls `stat` before it repeats the call, or starts it in a race."""
    return isinstance(found, str) and found == "EPERM" and step.get("user", 0) != 0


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


def _appends(step, flags):
    return step.name == "write" and (bool(flags & os.O_APPEND) or "APPEND" in step.get("flags", ""))
