"""What the option `notify` promises where ext4 has no counterpart: failures, floods, and names that are in use."""

import contextlib
import itertools
import mmap
import os
import select
import shutil
import struct
import subprocess

import linux
from agent import HANG_SECONDS
from cluster import eventually
from results import Finding
from watches import Watcher, two_hosts

_WRITE = 'head -c 100000 /dev/zero >"$0/own/f"'


def _expect(what, found, right):
    if found != right:
        raise Finding(f"watch: {what}", f"{found}, not {right}")


def _kinds(events):
    return [(kind, name) for _, kind, name, _ in events]


def _flood(volume, directory, count):
    """Leaves the watcher's mount with a backlog, if it watches the directory."""
    volume.mounts["b"].freeze()
    for number in range(count):
        (directory / str(number)).mkdir()
    volume.mounts["b"].thaw()


def own_changes_raise_one_event(cluster):
    with two_hosts(cluster) as (_, writer, watcher):
        (watcher.root / "own").write_text("x")
        _expect("own changes", _kinds(watcher.hear(writer)), [(k, "own") for k in ("CREATE", "MODIFY", "CLOSE_WRITE")])


def an_open_file_is_not_reported_closed(cluster):
    with two_hosts(cluster) as (_, writer, watcher), open(writer / "log", "wb", buffering=0) as log:
        for count in range(1, 4):
            log.write(b"x")
            early = [event for event in _kinds(watcher.until(".", "MODIFY", "log")) if event[0] == "CLOSE_WRITE"]
            _expect("a write", (early, (watcher.root / "log").read_bytes()), ([], b"x" * count))
        log.close()
        watcher.until(".", "CLOSE_WRITE", "log")


def names_in_use_stay(cluster):
    """The echoes of an old history arrive while the names that it has ended with are in use."""
    with two_hosts(cluster) as (_, writer, watcher), contextlib.ExitStack() as stack:
        here = watcher.root
        for _ in range(30):
            (writer / "d").mkdir()
            (writer / "f").write_text("old")
            (writer / "d").rmdir()
            (writer / "f").unlink()
        (writer / "e/below").mkdir(parents=True)
        (writer / "e").rename(writer / "d")
        (writer / "f").write_text("new")
        os.link(writer / "f", writer / "g")
        (writer / "g").unlink()
        file = stack.enter_context(open(here / "f"))
        subprocess.run(["mount", "-t", "tmpfs", "below", here / "d/below"], check=True)
        stack.callback(os.chdir, os.getcwd())
        os.chdir(here / "d")
        watcher.hear(writer)
        found = (os.getcwd(), os.path.ismount("below"), os.readlink(f"/proc/self/fd/{file.fileno()}"), file.read())
        _expect("names in use", found, (str(here / "d"), True, str(here / "f"), "new"))
        os.link(here / "f", here / "h")
        (writer / "d").rename(writer / "moved")
        watcher.until(".", "MOVED_FROM", "d/")
        watcher.hear(writer)
        _expect("a renamed directory", (os.getcwd(), os.path.ismount("below")), (str(here / "moved"), True))


def names_that_are_only_cached_get_exact_events(cluster):
    def prepare(root):
        (root / "flood").mkdir()
        (root / "log").write_text("old")

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher), open(watcher.root / "log"):
        watcher.watch("flood")
        _expect("an absent name", (watcher.root / "log.1").exists(), False)
        _flood(volume, writer / "flood", 500)
        (writer / "d/e").mkdir(parents=True)
        (writer / "d/e/f").write_text("new")
        (writer / "log").rename(writer / "log.1")
        _expect("a new file", (watcher.root / "d/e/f").read_text(), "new")
        heard = [event for event in watcher.hear(writer) if event[0] == "."]
        _expect("cached names", _kinds(heard), [("CREATE", "d/"), ("MOVED_FROM", "log"), ("MOVED_TO", "log.1")])


def a_watch_hears_of_its_inode_although_the_name_is_in_use_again(cluster):
    def prepare(root):
        for directory in ("flood", "d"):
            (root / directory).mkdir()
        for name in ("log", "saved"):
            (root / name).write_text("old")

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher), contextlib.ExitStack() as stack:
        for path in ("flood", "d", "log", "saved"):
            watcher.watch(path)
        _flood(volume, writer / "flood", 500)
        (writer / "d").rmdir()
        (writer / "d").mkdir()
        (writer / "log").rename(writer / "log.1")
        for name in ("log", "new"):
            (writer / name).write_text("new")
        (writer / "new").rename(writer / "saved")
        used = {name: os.open(watcher.root / name, os.O_RDONLY) for name in ("d", "log", "saved")}
        for fd in used.values():
            stack.callback(os.close, fd)
        heard = [(label, kind) for label, kind, _, _ in watcher.hear(writer) if kind.endswith("_SELF")]
        _expect("own events", heard, [("d", "DELETE_SELF"), ("log", "MOVE_SELF"), ("saved", "DELETE_SELF")])
        paths = [os.readlink(f"/proc/self/fd/{fd}") for fd in used.values()]
        _expect("names in use", paths, [str(watcher.root / name) for name in used])


def a_file_with_several_names_ends_with_the_last(cluster):
    def prepare(root):
        for name in ("removed", "replaced"):
            (root / name).write_text("old")
            for number in range(2):
                os.link(root / name, root / f"{name}.{number}")

    with two_hosts(cluster, prepare=prepare) as (_, writer, watcher):

        def ended():
            return [label for label, kind, _, _ in watcher.hear(writer) if kind == "DELETE_SELF"]

        for name in ("removed", "replaced"):
            watcher.watch(name)
            for number in range(2):
                (writer / f"{name}.{number}").unlink()
        _expect("names are left", ended(), [])
        (writer / "removed").unlink()
        (writer / "new").write_text("new")
        (writer / "new").rename(writer / "replaced")
        _expect("the last names", ended(), ["removed", "replaced"])


def a_mapping_keeps_its_stores(cluster):
    with two_hosts(cluster, prepare=lambda root: (root / "f").write_bytes(bytes(4096))) as (_, writer, watcher):
        with open(writer / "f", "rb"), open(watcher.root / "f", "r+b") as file, mmap.mmap(file.fileno(), 0) as view:
            (writer / "f").open("ab").close()
            view[:3] = b"new"
            watcher.until(".", "CLOSE_WRITE", "f")
            view.flush()
        _expect("a mapping", (writer / "f").read_bytes()[:3], b"new")


def the_last_event_of_a_name_is_true(cluster):
    with two_hosts(cluster) as (_, writer, watcher):
        (writer / "d").mkdir()
        (watcher.root / "d").rmdir()
        watcher.until(".", "DELETE", "d/")
        if ("CREATE", "d/") in (later := _kinds(watcher.hear(writer))):
            _expect("a name that both hosts change", later[-1], ("DELETE", "d/"))


def a_killed_worker_changes_nothing(cluster):
    """Each echo removes a name that exists again."""
    with two_hosts(cluster) as (volume, writer, watcher):
        names = [f"f{number}" for number in range(100)]
        for name in names:
            os.symlink("old", writer / name)
            os.unlink(writer / name)
            os.symlink("new", writer / name)
        for name in names[20:100:20]:
            watcher.until(".", "DELETE", name)
            volume.mounts["b"].replace_worker("kill")
        watcher.hear(writer)
        _expect("a killed worker", [os.readlink(writer / name) for name in names], ["new"] * len(names))


def a_gap_touches_each_watch(cluster):
    def prepare(root):
        (root / "d").mkdir()
        (root / "d/f").write_text("old")

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher):
        watcher.watch("d")
        watcher.watch("d/f")
        volume.mounts["b"].replace_worker("upgrade")
        watcher.hear(writer)
        volume.mounts["b"].freeze()
        cluster.restart("metadata")
        (writer / "d/f").write_text("new")
        volume.mounts["b"].thaw()
        watcher.until("d", "ATTRIB", "/")
        watcher.until("d/f", "MODIFY", "")
        (writer / "d/g").mkdir()
        watcher.until("d", "CREATE", "g/")


def a_new_worker_raises_the_events_that_its_predecessor_owed(cluster):
    """After a gap, the mount checks its files from the newest to the oldest. It is killed at the first one."""
    names = ["oldest", *map(str, range(2000)), "newest"]

    def prepare(root):
        for name in names:
            (root / name).touch()

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher):
        for name in names:
            watcher.watch(name)
        volume.mounts["b"].freeze()
        cluster.restart("metadata")
        for name in ("oldest", "newest"):
            (writer / name).write_text("new")
        volume.unmount("a")
        volume.mounts["b"].thaw()
        heard = watcher.until("newest", "MODIFY", "")
        volume.mounts["b"].replace_worker("kill")
        if not any(event[:2] == ("oldest", "MODIFY") for event in heard):
            watcher.until("oldest", "MODIFY", "")


def fanotify_hands_out_the_closed_file(cluster):
    close_write = 0x8
    with two_hosts(cluster) as (_, writer, watcher), open(linux.fanotify(watcher.root, close_write), "rb", 0) as group:
        (writer / "f").write_text("whole")
        _expect("a fanotify event", select.select([group], [], [], HANG_SECONDS)[0], [group])
        mask, fd = struct.unpack_from("Qi", group.read(4096), 8)
        with open(fd) as file:
            _expect("fanotify", (mask, file.read()), (close_write, "whole"))


def a_bind_mount_hears_without_the_mount_point(cluster):
    for options in ("notify", "notify,ro"):
        with two_hosts(cluster, options, lambda root: (root / "d").mkdir()) as (volume, writer, watcher):
            bind = cluster.directory / "bind"
            bind.mkdir(exist_ok=True)
            subprocess.run(["mount", "--bind", watcher.root / "d", bind], check=True)
            linux.detach(watcher.root)
            with contextlib.closing(Watcher(bind)) as contained:
                contained.watch(".")
                (writer / "d/f").write_text("x")
                contained.until(".", "CLOSE_WRITE", "f")
            if "ro" in options:
                with contextlib.suppress(OSError):
                    (bind / "g").mkdir()
                    raise Finding("watch: a read-only mount writes", "mkdir has succeeded")
            subprocess.run(["umount", bind], check=True)
            _expect("the mount ends", eventually(volume.mounts["b"].has_ended), True)


def a_subdirectory_hears_only_of_itself(cluster):
    with two_hosts(cluster, "notify,subdir=in", lambda root: (root / "in/d").mkdir(parents=True)) as (
        _,
        writer,
        watcher,
    ):
        watcher.watch("d")
        (writer / "outside").write_text("x")
        (writer / "outside").rename(writer / "in/f")
        (writer / "in/d").rename(writer / "d")
        (writer / "d/g").mkdir()
        right = [("MOVED_TO", "f"), ("MOVED_FROM", "d/"), ("MOVE_SELF", "")]
        _expect("subdir", _kinds(watcher.hear(writer / "in")), right)


def umount_succeeds_during_a_flood(cluster):
    with two_hosts(cluster) as (volume, writer, watcher):
        for number in range(500):
            (writer / str(number)).mkdir()
        watcher.until(".", "CREATE", "0/")
        subprocess.run(["umount", watcher.root], check=True)
        _expect("the mount ends", eventually(volume.mounts["b"].has_ended), True)


def a_new_worker_finds_a_watch_below_evicted_directories(cluster):
    def prepare(root):
        (root / "a/b/c").mkdir(parents=True)
        (root / "a/b/c/f").write_text("old")

    for has_gap in (False, True):
        with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher):
            watcher.watch("a/b/c")
            # A remount evicts all that is unused.
            subprocess.run(["mount", "-i", "-o", "remount", watcher.root], check=True)
            volume.mounts["b"].replace_worker("kill")
            watcher.hear(writer)
            if has_gap:
                cluster.restart("metadata")
                watcher.until("a/b/c", "ATTRIB", "/")
            else:
                (writer / "a/b/c/f").write_text("new")
                watcher.until("a/b/c", "CLOSE_WRITE", "f")


def a_new_worker_tells_the_files_of_evicted_directories_of_a_gap(cluster):
    paths = ("a/written", "a/removed")

    def prepare(root):
        (root / "a").mkdir()
        for path in paths:
            (root / path).write_text("old")

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher), contextlib.ExitStack() as stack:
        watchers = [stack.enter_context(contextlib.closing(Watcher(watcher.root))) for _ in paths]
        for own, path in zip(watchers, paths, strict=True):
            own.watch(path)
        subprocess.run(["mount", "-i", "-o", "remount", watcher.root], check=True)
        volume.mounts["b"].replace_worker("kill")
        watcher.hear(writer)
        volume.mounts["b"].freeze()
        cluster.restart("metadata")
        (writer / "a/written").write_text("new")
        (writer / "a/removed").unlink()
        volume.mounts["b"].thaw()
        for own, path in zip(watchers, paths, strict=True):
            own.until(path, "ATTRIB", "")


def echoes_take_and_recall_no_lease(cluster):
    def prepare(root):
        (root / "d").mkdir()
        (root / "d/f").write_text("old")

    with two_hosts(cluster, prepare=prepare) as (_, writer, watcher):
        watcher.watch("d")
        watcher.watch("d/f")
        counts = []
        for number in range(8):
            with open(writer / "d/f", "ab", buffering=0) as log:
                log.write(b"x")
                watcher.until("d/f", "MODIFY", "")
            (writer / f"d/{number}").write_text("x")
            watcher.until("d", "CLOSE_WRITE", str(number))
            counts.append(cluster.count_recalls())
        # The first changes recall what the watcher's own lookups have leased.
        _expect("recalls", counts[-1], counts[2])
        _expect("a watched file", (watcher.root / "d/f").read_text(), "old" + "x" * 8)


def a_write_finds_its_name_among_many_directories(cluster):
    def prepare(root):
        for number in range(600):
            (root / str(number)).mkdir()
        (root / "599/f").write_text("old")

    with two_hosts(cluster, prepare=prepare) as (_, writer, watcher):
        for number in range(600):
            watcher.watch(str(number))
        (writer / "599/f").write_text("new")
        watcher.until("599", "MODIFY", "f")
        watcher.until("599", "CLOSE_WRITE", "f")


def a_write_keeps_the_name_of_its_time(cluster):
    """The watcher first lists its directories when the renames are done, but more than one batch ahead."""

    def prepare(root):
        (root / "unwatched").mkdir()
        for path in ("leaves", "unwatched/arrives"):
            (root / path).write_text("old")

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher):
        volume.mounts["b"].freeze()
        for path in ("leaves", "unwatched/arrives"):
            (writer / path).write_text("new")
        for number in range(1100):
            (writer / f"unwatched/{number}").mkdir()
        (writer / "leaves").rename(writer / "unwatched/left")
        (writer / "unwatched/arrives").rename(writer / "arrived")
        volume.unmount("a")
        volume.mounts["b"].thaw()
        heard = [event for event, _ in itertools.groupby(_kinds(watcher.until(".", "MOVED_TO", "arrived")))]
        _expect("names of writes", heard, [(kind, "leaves") for kind in ("MODIFY", "CLOSE_WRITE", "MOVED_FROM")])


def an_echo_does_not_fail_an_exec(cluster):
    def prepare(root):
        for name in "fg":
            shutil.copy("/bin/true", root / name)

    with two_hosts(cluster, prepare=prepare) as (volume, writer, watcher):
        volume.mounts["b"].freeze()
        for name in "fg" * 500:
            (writer / name).open("ab").close()
        (writer / "end").mkdir()
        volume.unmount("a")
        volume.mounts["b"].thaw()
        for name in "fg" * 100:
            try:
                subprocess.run([watcher.root / name], check=True)
            except OSError as error:
                raise Finding("watch: an exec fails", str(error)) from None
        watcher.until(".", "CREATE", "end/")


def _lease(directory):
    """Changes a directory of the watcher's mount until that has its write lease, and numbers for new inodes."""
    for number in range(20):
        (directory / f"own-{number}").touch()
    subprocess.run(["sync", directory], check=True)


def _expect_no_umount(script, point):
    """Returns the process, which may still wait."""
    leaving = subprocess.Popen(["sh", "-c", f'{script} && exec umount -c "$0"', point], stderr=subprocess.DEVNULL)
    with contextlib.suppress(subprocess.TimeoutExpired):
        _expect("umount has succeeded without storage", leaving.wait(1) == 0, False)
    return leaving


def umount_does_not_succeed_before_the_flush(cluster):
    with two_hosts(cluster) as (volume, writer, watcher):
        _flood(volume, writer, 1000)
        (watcher.root / "own").mkdir()
        _lease(watcher.root / "own")
        watcher.until(".", "CREATE", "0/")
        with cluster.stalled("storage"):
            leaving = _expect_no_umount(_WRITE, watcher.root)
        if leaving.wait() != 0:
            volume.unmount("b")
        _expect("the last write", (writer / "own/f").read_bytes() == bytes(100_000), True)


def the_last_umount_of_a_bind_mount_waits_for_the_flush(cluster):
    """The mount point is gone, and the last user of the mount leaves without a `close`."""
    with two_hosts(cluster, prepare=lambda root: (root / "mapped").write_text("x")) as (volume, writer, watcher):
        bind = cluster.directory / "bind"
        bind.mkdir(exist_ok=True)
        subprocess.run(["mount", "--bind", watcher.root, bind], check=True)
        linux.detach(watcher.root)
        (bind / "own").mkdir()
        _lease(bind / "own")
        with open(bind / "mapped", "rb") as file:
            mapping = linux.mmap(1, mmap.PROT_READ, mmap.MAP_PRIVATE, file.fileno(), 0)
        watcher.hear(writer)
        with cluster.stalled("storage"):
            subprocess.run(["sh", "-c", _WRITE, bind], check=True, timeout=HANG_SECONDS)
            _flood(volume, writer, 2000)
            watcher.read(1)
            linux.munmap(mapping, 1)
            leaving = _expect_no_umount("true", bind)
        _expect("umount", leaving.wait(), 0)
        _expect("the mount ends", eventually(volume.mounts["b"].has_ended), True)
        _expect("the last write", (writer / "own/f").read_bytes() == bytes(100_000), True)


def a_resumed_mount_hears_again(cluster):
    with two_hosts(cluster) as (volume, writer, watcher):
        with open(watcher.root / "held", "wb", buffering=0) as held:
            held.write(b"x")
            volume.mounts["b"].freeze()
            # This waits until the silent holder is fenced.
            (writer / "held").stat()
            (writer / "meanwhile").mkdir()
            volume.mounts["b"].thaw()
            _expect("the mount resumes", eventually(volume.mounts["b"].count_resumes), True)
        watcher.until(".", "ATTRIB", "/")
        (writer / "later").write_text("x")
        watcher.until(".", "CLOSE_WRITE", "later")


def a_mount_below_a_directory_survives_its_quick_renames(cluster):
    """The watcher looks at each name that it hears of."""
    with two_hosts(cluster, prepare=lambda root: (root / "app/local").mkdir(parents=True)) as (volume, writer, watcher):
        subprocess.run(["mount", "-t", "tmpfs", "below", watcher.root / "app/local"], check=True)
        volume.mounts["b"].freeze()
        (writer / "app").chmod(0o750)
        (writer / "app").rename(writer / "app.1")
        (writer / "flood").mkdir()
        for number in range(1100):
            (writer / f"flood/{number}").mkdir()
        (writer / "app.1").rename(writer / "app.2")
        volume.mounts["b"].thaw()
        for kind, name in (("MOVED_FROM", "app"), ("MOVED_TO", "app.1"), ("MOVED_FROM", "app.1")):
            watcher.until(".", kind, f"{name}/")
            _expect(name, (watcher.root / name).exists(), False)
        _expect("the mount below", os.path.ismount(watcher.root / "app.2/local"), True)


def a_gap_raises_the_missed_events(cluster):
    with two_hosts(cluster) as (volume, writer, watcher):
        for name in ("removed", "edited"):
            (writer / name).write_text("old")
        watcher.hear(writer)
        volume.mounts["b"].freeze()
        cluster.restart("metadata")
        (writer / "removed").unlink()
        for name in ("edited", "new", "unfinished"):
            (writer / name).write_text("new")
        (writer / "unfinished").rename(writer / "saved")
        with open(writer / "open", "wb", buffering=0) as file:
            file.write(b"half")
            os.fsync(file.fileno())
            volume.mounts["b"].thaw()
            heard = set(_kinds(watcher.until(".", "MODIFY", "open") + watcher.hear(writer)))
            right = {("DELETE", "removed"), ("CREATE", "new"), ("MOVED_TO", "saved"), ("CREATE", "open")}
            right |= {("CLOSE_WRITE", name) for name in ("edited", "new", "saved")}
            _expect("missed events", (right - heard, ("CLOSE_WRITE", "open") in heard), (set(), False))
        watcher.until(".", "CLOSE_WRITE", "open")


def a_watch_that_comes_late_misses_nothing(cluster):
    """The leader leaves out all changes while the host has no watch, and then those of a directory without one."""
    with two_hosts(cluster, prepare=lambda root: (root / "d").mkdir()) as (_, writer, watcher):
        watcher.unwatch_all()
        os.listdir(watcher.root / "d")
        for label in (".", "d"):
            for number in range(300):
                (writer / f"d/{label}{number}").write_text("x")
            watcher.watch(label)
            (writer / label / "first").write_text("x")
            watcher.until(label, "CLOSE_WRITE", "first")


def a_mount_that_was_alone_hears_the_first_change_of_another(cluster):
    with two_hosts(cluster) as (volume, writer, watcher):
        volume.unmount("a")
        # Each round takes the leader's time for an idle answer, and the mount stops asking after three.
        for _ in range(4):
            watcher.read(1.4)
        volume.mount("a", "")
        (writer / "f").write_text("x")
        _expect("events", _kinds(watcher.hear(writer)), [(kind, "f") for kind in ("CREATE", "MODIFY", "CLOSE_WRITE")])


def some_mounts_raise_no_events(cluster):
    for options in ("nonotify", "ro"):
        with two_hosts(cluster, options) as (volume, writer, watcher):
            volume.mount("c", "")
            with contextlib.closing(Watcher(volume.root_of("c"))) as other:
                (writer / "f").write_text("x")
                other.watch(".")
                other.hear(writer)
            watcher.read(0.5)
            _expect(options, (watcher.take(), (watcher.root / "f").read_text()), ([], "x"))


CASES = (
    a_mount_below_a_directory_survives_its_quick_renames,
    a_gap_raises_the_missed_events,
    a_watch_that_comes_late_misses_nothing,
    a_mount_that_was_alone_hears_the_first_change_of_another,
    some_mounts_raise_no_events,
    own_changes_raise_one_event,
    an_open_file_is_not_reported_closed,
    names_in_use_stay,
    names_that_are_only_cached_get_exact_events,
    a_watch_hears_of_its_inode_although_the_name_is_in_use_again,
    a_file_with_several_names_ends_with_the_last,
    a_mapping_keeps_its_stores,
    the_last_event_of_a_name_is_true,
    a_killed_worker_changes_nothing,
    a_gap_touches_each_watch,
    a_new_worker_raises_the_events_that_its_predecessor_owed,
    fanotify_hands_out_the_closed_file,
    a_bind_mount_hears_without_the_mount_point,
    a_subdirectory_hears_only_of_itself,
    umount_succeeds_during_a_flood,
    umount_does_not_succeed_before_the_flush,
    the_last_umount_of_a_bind_mount_waits_for_the_flush,
    a_new_worker_finds_a_watch_below_evicted_directories,
    a_new_worker_tells_the_files_of_evicted_directories_of_a_gap,
    echoes_take_and_recall_no_lease,
    a_write_finds_its_name_among_many_directories,
    a_write_keeps_the_name_of_its_time,
    an_echo_does_not_fail_an_exec,
    a_resumed_mount_hears_again,
)
