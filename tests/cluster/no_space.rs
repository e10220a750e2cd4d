//! A full volume or pool fails the `write`, or at the latest the `close`, on every kind of mount. No test here syncs
//! what it checks.

use anyhow::ensure;
use holdfast_tests::command::{must, quote, shell};
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::Signal;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
const MIB: u64 = 1 << 20;
const FILE_BYTES: usize = 100_000;

/// Writes files `PREFIX0`, `PREFIX1`, ... until one fails, and prints how many succeeded and the error's name. Python,
/// because Rust's `File` ignores the result of `close`. Closing a duplicate first, as shells do, must not hide the
/// error.
const FILL: &str = "
import contextlib, errno, mmap, os, sys
prefix, size, how = sys.argv[1], int(sys.argv[2]), sys.argv[3]
for n in range(400):
    data = bytes([n % 255 + 1]) * size
    try:
        fd = os.open(prefix + str(n), os.O_RDWR | os.O_CREAT)
        if how == 'mmap':
            os.ftruncate(fd, size)
            with mmap.mmap(fd, size) as mapped:
                mapped[:] = data
        else:
            while data:
                data = data[os.write(fd, data):]
        with contextlib.suppress(OSError):
            os.close(os.dup(fd))
        os.close(fd)
    except OSError as error:
        print(n, errno.errorcode[error.errno])
        break
else:
    print(n + 1, 'none')
";

/// Files whose `close` has succeeded, and why the next one failed.
struct Filled {
    prefix: String,
    count: usize,
    error: String,
}

impl Filled {
    fn new(at: &Path, prefix: &str, how: &str) -> Self {
        let mut command = Command::new("python3");
        command.args(["-c", FILL]).arg(at.join(prefix)).args([&FILE_BYTES.to_string(), how]);
        let said = must(&mut command, LIMIT).expect("runs");
        let (count, error) = said.trim().split_once(' ').expect("two words");
        Self { prefix: prefix.into(), count: count.parse().expect("a number"), error: error.into() }
    }

    fn check(&self, at: &Path) {
        for n in 0..self.count {
            let name = format!("{}{n}", self.prefix);
            let read = std::fs::read(at.join(&name)).expect("read");
            assert!(read == [(n % 255 + 1) as u8; FILE_BYTES], "{name} of {} is damaged", self.count);
        }
    }
}

fn one_node() -> Options {
    Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() }
}

fn mount(cluster: &mut Cluster, options: &str) -> (usize, PathBuf) {
    let number = cluster.mount_on("client", options).expect("mounted");
    (number, cluster.mounted(number).path().to_path_buf())
}

fn limit(cluster: &Cluster, bytes: u64, inodes: &str) {
    cluster.admin(&["volume", "limit", "main", "--bytes", &format!("{bytes} B"), "--inodes", inodes]).expect("set");
}

/// Unmounts, checks the files through a new mount, and empties the volume.
fn check_and_empty(cluster: &mut Cluster, mounts: impl IntoIterator<Item = usize>, filled: &[Filled]) {
    for number in mounts {
        cluster.mounted(number).unmount().expect("unmounts");
    }
    let (number, at) = mount(cluster, "");
    filled.iter().for_each(|filled| filled.check(&at));
    shell(&format!("find {} -type f -delete", quote(&at)), LIMIT).expect("removed");
    cluster.mounted(number).unmount().expect("unmounts");
}

/// Mount options, and whether a second host has the volume mounted.
const KINDS: [(&str, &str, bool); 4] = [
    ("sole", "", false),
    ("shared", "", true),
    ("exclusive", "exclusive", false),
    ("cached", "writeback_cache", false),
];

#[test]
fn a_full_volume_fails_the_write_or_the_close() {
    if !can_mount("no_space::a_full_volume_fails_the_write_or_the_close", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&one_node()).expect("healthy");
    limit(&cluster, 2 * MIB, "none");
    for (kind, options, shared) in KINDS {
        let other = shared.then(|| mount(&mut cluster, "").0);
        let (number, at) = mount(&mut cluster, options);
        let filled = [Filled::new(&at, kind, "write"), Filled::new(&at, "mapped", "mmap")];
        assert!((15..=20).contains(&(filled[0].count + filled[1].count)), "{kind}: {} files", filled[0].count);
        // The kernel reports any refusal of its cached pages but `ENOSPC` as `EIO`.
        let is_expected = |filled: &Filled| filled.error == "EDQUOT" || (kind == "cached" && filled.error == "EIO");
        assert!(filled.iter().all(is_expected), "{kind}: {}, {}", filled[0].error, filled[1].error);
        check_and_empty(&mut cluster, other.into_iter().chain([number]), &filled);
    }
}

#[test]
fn two_hosts_fill_a_volume_together_and_lose_nothing() {
    if !can_mount("no_space::two_hosts_fill_a_volume_together_and_lose_nothing", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&one_node()).expect("healthy");
    for (inodes, files) in [("none", 30..=40), ("11", 10..=10)] {
        limit(&cluster, 4 * MIB, inodes);
        let ((first, here), (second, there)) = (mount(&mut cluster, ""), mount(&mut cluster, ""));
        let other = std::thread::spawn(move || Filled::new(&there, "b", "write"));
        let filled = [Filled::new(&here, "a", "write"), other.join().expect("no panic")];
        assert_eq!([&filled[0].error, &filled[1].error], ["EDQUOT"; 2]);
        assert!(files.contains(&(filled[0].count + filled[1].count)), "{} and {}", filled[0].count, filled[1].count);
        check_and_empty(&mut cluster, [first, second], &filled);
    }
}

#[test]
fn lowering_a_limit_drops_no_closed_file() {
    if !can_mount("no_space::lowering_a_limit_drops_no_closed_file", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&one_node()).expect("healthy");
    for (kind, options, shared) in KINDS {
        limit(&cluster, 1024 * MIB, "none");
        let other = shared.then(|| mount(&mut cluster, "").0);
        let (number, at) = mount(&mut cluster, options);
        limit(&cluster, MIB / 4, "none");
        until("the limit to hold", LIMIT, || {
            let shown = rustix::fs::statvfs(&at)?;
            ensure!(shown.f_blocks * shown.f_frsize == MIB / 4);
            Ok(())
        })
        .expect("in time");
        let first = Filled::new(&at, kind, "write");
        shell(&format!("sync -f {} || true", quote(&at)), LIMIT).expect("returns");
        let second = Filled::new(&at, "later", "write");
        assert_eq!(second.count, 0, "{kind}: the mount knows the new limit by now");
        check_and_empty(&mut cluster, other.into_iter().chain([number]), &[first]);
    }
}

#[test]
fn a_full_pool_fails_the_write_or_the_close_and_fallocate() {
    let name = "no_space::a_full_pool_fails_the_write_or_the_close_and_fallocate";
    if !can_mount(name, &["python3", "losetup", "mkfs.ext4", "fallocate"]) {
        return;
    }
    let small_disks = Some((vec!["storage-1".to_owned()], 512 * MIB));
    let mut cluster = Cluster::start(&Options { small_disks, ..one_node() }).expect("healthy");
    let (number, at) = mount(&mut cluster, "");
    let available = |at: &Path| rustix::fs::statvfs(at).map(|shown| shown.f_bavail * shown.f_frsize);
    let free = until("the pool's free space", LIMIT, || {
        let free = available(&at)?;
        ensure!(free < 500 * MIB && free > 32 * MIB, "{free} bytes");
        Ok(free)
    })
    .expect("known");
    let file = File::create(at.join("allocated")).expect("made");
    for flags in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE] {
        assert_eq!(fallocate(&file, flags, 0, free + 64 * MIB), Err(Errno::NOSPC), "{flags:?}");
    }
    assert_eq!(file.metadata().expect("stat").len(), 0);
    fallocate(&file, FallocateFlags::empty(), 0, MIB).expect("that much is free");
    file.set_len(1 << 40).expect("a hole takes no space");
    assert_eq!(fallocate(&file, FallocateFlags::empty(), 0, 1 << 40), Err(Errno::NOSPC));
    // Between the pool's free and total space only the holes count.
    file.write_all_at(&vec![1; 8 << 20], 4 * MIB).and_then(|()| file.sync_all()).expect("written");
    let left = until("the write to count", LIMIT, || {
        let left = available(&at)?;
        ensure!(left <= free - 8 * MIB, "{left} of {free} bytes");
        Ok(left)
    })
    .expect("it does");
    assert_eq!(fallocate(&file, FallocateFlags::empty(), 0, left + 12 * MIB), Err(Errno::NOSPC));
    fallocate(&file, FallocateFlags::empty(), 0, 16 * MIB).expect("these holes fit");
    drop(file);

    // Another program takes nearly all of the disk, and a stream takes the rest.
    let ballast = cluster.folder().join("cluster/storage-1/ballast");
    shell(&format!("fallocate -l {} {}", left - 16 * MIB, quote(&ballast)), LIMIT).expect("filled");
    until("the mount to know", LIMIT, || {
        ensure!(available(&at)? <= 20 * MIB);
        Ok(())
    })
    .expect("in time");
    let stream = format!("! dd if=/dev/zero of={} bs=1M count=512 2> /dev/null", quote(at.join("stream")));
    shell(&stream, LIMIT).expect("dd fails");
    cluster.mounted(number).unmount().expect("unmounts");
    let mut filled = Vec::new();
    for (kind, options, shared) in KINDS {
        let other = shared.then(|| mount(&mut cluster, "").0);
        let (number, at) = mount(&mut cluster, options);
        for how in ["write", "mmap"] {
            let result = Filled::new(&at, &format!("{kind}-{how}"), how);
            assert_eq!(result.error, "ENOSPC", "{kind}, {how}: after {} files", result.count);
            filled.push(result);
        }
        other.into_iter().chain([number]).for_each(|number| cluster.mounted(number).unmount().expect("unmounts"));
    }
    check_and_empty(&mut cluster, [], &filled);
}

/// A mount that has acknowledged a closed file, and whose pool another program has filled before the flush.
struct Surprised {
    cluster: Cluster,
    number: usize,
    at: PathBuf,
    filler: PathBuf,
}

impl Surprised {
    const TOOLS: [&str; 3] = ["losetup", "mkfs.ext4", "fallocate"];

    /// The other program takes this much of the disk's reserve.
    fn new(of_reserve: u64) -> Self {
        let small_disks = Some((vec!["storage-1".to_owned()], 4096 * MIB));
        let mut cluster = Cluster::start(&Options { small_disks, ..one_node() }).expect("healthy");
        let (number, at) = mount(&mut cluster, "");
        std::fs::write(at.join("closed"), [7]).expect("written");
        cluster.mounted(number).unmount().expect("unmounts");
        let quarantine = cluster.folder().join("quarantine");
        let (number, at) = mount(&mut cluster, &format!("writeback_delay=5s,quarantine={}", quarantine.display()));
        let free = until("enough free space that `close` does not wait", LIMIT, || {
            let free = rustix::fs::statvfs(&at).map(|shown| shown.f_bavail * shown.f_frsize)?;
            ensure!(free < 3600 * MIB && free > 2200 * MIB, "{free} bytes");
            Ok(free)
        })
        .expect("known");
        let mut closed = File::options().append(true).open(at.join("closed")).expect("opened");
        // A new file would be stored within milliseconds of its close. One append to an old file stays in the buffer.
        closed.write_all(&[7; FILE_BYTES - 1]).expect("written");
        drop(closed);
        let filler = cluster.folder().join("cluster/storage-1/filler");
        // The mount would flush as soon as it heard of the shortage, and the node must know of it first.
        let worker = cluster.mounted(number).process();
        worker.suspend().expect("frozen");
        shell(&format!("fallocate -l {} {}", free + of_reserve, quote(&filler)), LIMIT).expect("filled");
        until("the node to notice", LIMIT, || {
            ensure!(cluster.server("storage-1")?.log().contains("low-space threshold"));
            Ok(())
        })
        .expect("in time");
        cluster.mounted(number).process().signal(Signal::CONT).expect("resumed");
        Self { cluster, number, at, filler }
    }

    fn await_hold(&mut self) {
        until("the mount to keep the bytes", LIMIT, || {
            ensure!(self.cluster.mounted(self.number).process().log().contains("wait for space"));
            Ok(())
        })
        .expect("in time");
    }

    fn assert_refuses_new_writes(&self) {
        let error = std::fs::write(self.at.join("new"), [1]).expect_err("the pool is full");
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    }

    fn assert_stored(mut self) {
        self.cluster.mounted(self.number).unmount().expect("unmounts");
        let (number, at) = mount(&mut self.cluster, "");
        assert!(std::fs::read(at.join("closed")).expect("read") == [7; FILE_BYTES]);
        self.cluster.mounted(number).unmount().expect("unmounts");
    }
}

#[test]
fn a_closed_file_uses_the_reserve_of_a_pool_that_fills_at_once() {
    if can_mount("no_space::a_closed_file_uses_the_reserve_of_a_pool_that_fills_at_once", &Surprised::TOOLS) {
        let surprised = Surprised::new(48 * MIB);
        File::open(surprised.at.join("closed")).and_then(|file| file.sync_all()).expect("stored");
        surprised.assert_refuses_new_writes();
        surprised.assert_stored();
    }
}

#[test]
fn a_closed_file_waits_for_space_if_the_reserve_is_gone_too() {
    if can_mount("no_space::a_closed_file_waits_for_space_if_the_reserve_is_gone_too", &Surprised::TOOLS) {
        let mut surprised = Surprised::new(250 * MIB);
        surprised.await_hold();
        surprised.assert_refuses_new_writes();
        std::fs::remove_file(&surprised.filler).expect("removed");
        surprised.assert_stored();
    }
}

#[test]
fn an_unmount_quarantines_what_a_full_pool_does_not_take() {
    if !can_mount("no_space::an_unmount_quarantines_what_a_full_pool_does_not_take", &Surprised::TOOLS) {
        return;
    }
    let mut surprised = Surprised::new(250 * MIB);
    surprised.await_hold();
    let Surprised { cluster, number, at, .. } = &mut surprised;
    shell(&format!("umount {}", quote(&*at)), LIMIT).expect("returns");
    assert_eq!(cluster.mounted(*number).process().wait_ended(LIMIT).expect("ends").code(), Some(1));
    let copies = format!("{}/*/ino*", quote(cluster.folder().join("quarantine")));
    let kept = shell(&format!("tail -c +2 {copies} | tr -cd '\\007' | wc -c"), LIMIT).expect("counted");
    assert_eq!(kept.trim(), (FILE_BYTES - 1).to_string());
}

#[test]
fn fallocate_beyond_a_limit_fails() {
    if !can_mount("no_space::fallocate_beyond_a_limit_fails", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&one_node()).expect("healthy");
    limit(&cluster, 8 * MIB, "none");
    for options in ["", "writeback_cache"] {
        let (number, at) = mount(&mut cluster, options);
        let file = File::create(at.join("f")).expect("made");
        for flags in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE] {
            assert_eq!(fallocate(&file, flags, 0, 9 * MIB), Err(Errno::DQUOT), "{options}: {flags:?}");
        }
        for _ in 0..2 {
            fallocate(&file, FallocateFlags::empty(), 0, 8 * MIB).expect("it fits, and counts once");
        }
        drop(file);
        cluster.mounted(number).unmount().expect("unmounts");
    }
}

#[test]
fn a_killed_process_does_not_wait_in_its_close() {
    if !can_mount("no_space::a_killed_process_does_not_wait_in_its_close", &["python3"]) {
        return;
    }
    let mut cluster = Cluster::start(&one_node()).expect("healthy");
    // Every `close` waits with this option, as it does in a pool that is nearly full.
    let (number, at) = mount(&mut cluster, "flush_on_close");
    cluster.server("storage-1").expect("runs").suspend().expect("frozen");
    let script =
        "import os, sys; os.write(os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), b'x'); os.kill(os.getpid(), 9)";
    let mut command = Command::new("python3");
    let mut child = command.args(["-c", script]).arg(at.join("f")).stdin(Stdio::null()).spawn().expect("starts");
    let status = until("the process to exit", LIMIT, || anyhow::Context::context(child.try_wait()?, "it waits"));
    cluster.server("storage-1").expect("runs").signal(Signal::CONT).expect("resumed");
    assert_eq!(status.expect("exits").signal(), Some(Signal::KILL.as_raw()));
    cluster.mounted(number).unmount().expect("unmounts");
}
