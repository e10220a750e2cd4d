//! The space that storage nodes take on their hosts: it goes back, it is reserved, and a full pool still overwrites it.

use anyhow::ensure;
use holdfast_tests::command::{quote, shell};
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
/// Shorter than the interval of regular checkpoints, so it gets no slack. Freed space is due after 1.5 s.
const SECONDS: Duration = Duration::from_secs(20);
const MIB: u64 = 1 << 20;
/// The free space that an idle disk keeps, and some for the file system's own blocks.
const SLACK: u64 = 5 * MIB;

fn create(path: &Path) -> File {
    File::options().read(true).write(true).create_new(true).open(path).expect("created")
}

fn write(file: &File, offset: u64, length: u64, fill: u8) -> io::Result<()> {
    file.write_all_at(&vec![fill; length as usize], offset).and_then(|()| file.sync_all())
}

fn punch(file: &File, offset: u64, length: u64) {
    fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length).expect("punched");
    file.sync_all().expect("synced");
}

/// Waits until the extent files of each node take about so many MiB.
#[track_caller]
fn expect_stored(cluster: &Cluster, mebibytes: u64) {
    let on_every_node = || {
        for node in 1..=3 {
            let mut bytes = 0;
            for entry in std::fs::read_dir(cluster.folder().join(format!("cluster/storage-{node}/data")))?.flatten() {
                if entry.file_name().to_string_lossy().starts_with("extent-") {
                    bytes += entry.metadata()?.blocks() * 512;
                }
            }
            ensure!((mebibytes * MIB..mebibytes * MIB + SLACK).contains(&bytes), "node {node} takes {bytes} bytes");
        }
        Ok(())
    };
    until(&format!("{mebibytes} MiB on every node"), SECONDS, on_every_node).expect("in time");
}

#[test]
fn hosts_hold_only_what_is_written_or_reserved_also_after_a_resync() {
    if !can_mount("disk_space::hosts_hold_only_what_is_written_or_reserved_also_after_a_resync", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options { metadata: 1, groups: Some(4), ..Options::default() }).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let [data, early, late, sparse] = ["data", "early", "late", "sparse"].map(|name| create(&at.join(name)));
    write(&data, 0, 32 * MIB, 1).expect("written");
    fallocate(&early, FallocateFlags::empty(), 0, 16 * MIB).expect("reserved");
    expect_stored(&cluster, 48);
    assert_eq!(rustix::fs::seek(&early, SeekFrom::Data(0)), Err(rustix::io::Errno::NXIO), "it reads as a hole");

    // One node misses two punches, a reservation and a sparse file.
    cluster.server("storage-3").expect("runs").kill().expect("killed");
    (0..8).for_each(|chunk| punch(&data, (4 * chunk + 1) * MIB, 2 * MIB));
    punch(&early, 0, 8 * MIB);
    fallocate(&late, FallocateFlags::KEEP_SIZE, 0, 20 * MIB).expect("reserved");
    (0..32).for_each(|step| sparse.write_all_at(&[2; 4096], step * MIB).expect("written"));
    sparse.sync_all().expect("synced");
    cluster.restart("storage-3").expect("started");
    cluster.wait_healthy(LIMIT).expect("resynced");
    expect_stored(&cluster, 16 + 8 + 20);
    let (report, is_clean) = crate::fsck::fsck(&cluster);
    assert!(is_clean, "{report}");

    drop([data, early, late, sparse]);
    shell(&format!("rm {}/*", quote(&at)), LIMIT).expect("removed");
    expect_stored(&cluster, 0);
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn a_database_works_on_when_another_program_fills_the_host() {
    if !can_mount("disk_space::a_database_works_on_when_another_program_fills_the_host", &["losetup", "mkfs.ext4"]) {
        return;
    }
    let small_disks = Some((vec!["storage-1".to_owned()], 256 * MIB));
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), small_disks, ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let [table, log] = ["table", "log"].map(|name| create(&at.join(name)));
    write(&table, 0, 12 * MIB, 1).expect("written");
    fallocate(&log, FallocateFlags::empty(), 0, 12 * MIB).expect("reserved");
    let filler = quote(cluster.folder().join("cluster/storage-1/filler"));
    shell(&format!("dd if=/dev/zero of={filler} bs=64k 2>/dev/null || sync -f {filler}"), LIMIT).expect("filled");
    until("a full pool", LIMIT, || {
        ensure!(rustix::fs::statvfs(&at)?.f_bavail == 0, "it has room");
        Ok(())
    })
    .expect("in time");

    let is_refused = |result: io::Result<()>| result.is_err_and(|error| error.kind() == ErrorKind::StorageFull);
    assert!(is_refused(write(&create(&at.join("new")), 0, 4096, 1)));
    assert!(is_refused(fallocate(create(&at.join("more")), FallocateFlags::empty(), 0, MIB).map_err(Into::into)));
    for (offset, length) in [(0, 12 * MIB), (8192, 8192), (MIB + 5, 300_000)] {
        write(&table, offset, length, 2).expect("an overwrite needs no space");
    }
    write(&log, 0, 8192, 3).and_then(|()| write(&log, 8192, 5 * MIB, 3)).expect("it is reserved");

    cluster.admin(&["snapshot", "create", "main", "full"]).expect("taken");
    let other = File::options().write(true).open(at.join("table")).expect("opened");
    assert!(is_refused(write(&other, 0, 4096, 4)), "the snapshot shares that block");
    write(&log, 6 * MIB, 4 * MIB, 3).expect("it is still reserved");
    // This reports the refused write.
    let _ = table.sync_all();
    punch(&table, 100, 6 * MIB);
    let mut expected = vec![2; 12 * MIB as usize];
    expected[100..100 + 6 * MIB as usize].fill(0);
    drop([table, log, other]);
    cluster.mounted(mount).unmount().expect("unmounts");
    cluster.mounted(mount).restart().expect("mounted again");
    assert!(std::fs::read(at.join("table")).expect("read") == expected);
    shell(&format!("rm {}/*", quote(&at)), LIMIT).expect("removed");
    cluster.admin(&["snapshot", "delete", "main", "full"]).expect("deleted");
    until("the host to get its space back", LIMIT, || {
        let used = shell(
            &format!("du -cm {}/extent-* | tail -1", quote(cluster.folder().join("cluster/storage-1/data"))),
            LIMIT,
        )?;
        ensure!(
            used.split_whitespace().next().and_then(|used| used.parse::<u64>().ok()).is_some_and(|used| used <= 2),
            "{used}"
        );
        Ok(())
    })
    .expect("in time");
    assert!(!cluster.server("storage-1").expect("runs").log().contains("leaves its views"));
    cluster.mounted(mount).unmount().expect("unmounts");
}
