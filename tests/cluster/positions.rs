//! The kernel of a host learns how far other hosts have extended a file that is open there.

use anyhow::ensure;
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::fs::{AtFlags, FallocateFlags, StatxFlags, fallocate, statx};
use std::fs::{File, OpenOptions};
use std::io::{Seek, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

const RECORD: &[u8] = b"a record\n";

/// Appends a record, and returns the position afterwards. That sends the mount no request.
fn append(mut log: &File) -> u64 {
    log.write_all(RECORD).expect("appended");
    log.stream_position().expect("a position")
}

#[test]
fn hosts_that_append_by_turns_get_the_positions_of_their_records() {
    if !can_mount("positions::hosts_that_append_by_turns_get_the_positions_of_their_records", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("cluster");
    let mounts = [cluster.mount().expect("mount"), cluster.mount().expect("mount")];
    let paths = mounts.map(|mount| cluster.mounted(mount).path().join("log"));
    let logs = paths.each_ref().map(|path| OpenOptions::new().create(true).append(true).open(path).expect("opened"));
    let mut size = 0;
    let take_turns = |size: &mut u64, hosts: &[usize], after: &str| {
        for host in hosts {
            *size += RECORD.len() as u64;
            assert_eq!(append(&logs[*host]), *size, "host {host}, after {after}");
        }
    };
    take_turns(&mut size, &[0, 1, 0, 0, 1, 1, 0], "the opens");

    let other = OpenOptions::new().write(true).open(&paths[0]).expect("opened");
    other.write_all_at(b"x", 9_999).expect("written");
    take_turns(&mut 10_000, &[1], "pwrite");
    fallocate(&other, FallocateFlags::empty(), 0, 20_000).expect("allocated");
    take_turns(&mut 20_000, &[1], "fallocate");
    other.set_len(30_000).expect("extended");
    take_turns(&mut 30_000, &[1], "ftruncate");

    let second = OpenOptions::new().write(true).open(&paths[1]).expect("opened");
    std::thread::scope(|scope| {
        for log in &logs {
            scope.spawn(move || (0..20).for_each(|_| _ = append(log)));
        }
    });
    // The last host has a contested turn, which the other host's overwrite ends. That asks for no size.
    for file in [&second, &other] {
        file.write_all_at(b"x", 9_999).expect("written");
    }
    take_turns(&mut (30_000 + 41 * RECORD.len() as u64), &[0, 0, 1, 1], "appends at once");

    // No notification lowers a size, but `fstat` does.
    other.set_len(5).expect("truncated");
    size = logs[1].metadata().expect("fstat").len();
    take_turns(&mut size, &[1, 0], "a truncation");
    assert_eq!(std::fs::read(&paths[0]).expect("read"), [&RECORD[..5], RECORD, RECORD].concat());

    // A host that only reads gets the size in the background. Its asynchronous reads end there.
    let [writer, closed] = logs;
    drop((closed, second));
    let reader = File::open(&paths[1]).expect("opened");
    let size = append(&writer);
    let has_size = || {
        let cached = statx(&reader, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::SIZE)?.stx_size;
        ensure!(cached == size, "the kernel has {cached}");
        Ok(())
    };
    until("the reader's kernel to have the size", Duration::from_secs(30), has_size).expect("announced");
}
