//! Full disks: a clear error, no data loss, no outage, and recovery once space is free.

use anyhow::{bail, ensure};
use holdfast_tests::command::shell;
use holdfast_tests::{Cluster, Options, can_mount, until};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);
const DISK_BYTES: u64 = 512 << 20;
const FILE_BYTES: usize = 4 << 20;

/// Writes and syncs a file whose content derives from its number.
fn write(at: &Path, number: usize) -> std::io::Result<()> {
    let mut file = std::fs::File::create(at.join(format!("f{number}")))?;
    file.write_all(&content(number))?;
    file.sync_all()
}

fn content(number: usize) -> Vec<u8> {
    first_bytes(number, FILE_BYTES)
}

/// Built by sectors, because tests are not optimized.
fn first_bytes(number: usize, length: usize) -> Vec<u8> {
    let sectors: Vec<_> = (0..length.div_ceil(512)).map(|sector| [(sector + number) as u8; 512]).collect();
    sectors.as_flattened()[..length].to_vec()
}

/// `exclusive`: use an exclusive mount, where `write(2)` itself is the acknowledgement.
fn fill_storage(full: &[&str], exclusive: bool) {
    let names = full.iter().map(ToString::to_string).collect();
    let options = Options { small_disks: Some((names, DISK_BYTES)), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mount = cluster.mount_on("client", if exclusive { "exclusive" } else { "" }).expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let mut acknowledged = 0;
    let fill = |number| {
        if exclusive { std::fs::write(at.join(format!("f{number}")), content(number)) } else { write(&at, number) }
    };
    let error = (0..3 * DISK_BYTES as usize / FILE_BYTES).find_map(|number| match fill(number) {
        Ok(()) => {
            acknowledged += 1;
            None
        }
        Err(error) => Some(error),
    });
    let error = error.expect("more than the disks hold was written");
    assert_eq!(error.kind(), ErrorKind::StorageFull, "after {acknowledged} files: {error}");
    assert!(acknowledged > 10, "only {acknowledged} files fit");
    // Bypass this host's cache.
    cluster.mounted(mount).unmount().expect("unmounts");
    cluster.mounted(mount).restart().expect("mounted again");
    for number in 0..acknowledged {
        let read = std::fs::read(at.join(format!("f{number}"))).expect("an acknowledged file exists");
        assert!(read == content(number), "f{number} is not what was acknowledged");
    }
    assert!(cluster.servers().iter_mut().all(|server| server.is_running()), "a server is down");
    assert!(!cluster.log_tails().contains("panicked"), "{}", cluster.log_tails());
    for number in 0..acknowledged / 2 {
        std::fs::remove_file(at.join(format!("f{number}"))).expect("removing always works");
    }
    until("room again", LIMIT, || Ok(write(&at, 0)?)).expect("removing files frees space");
    let read = std::fs::read(at.join("f0")).expect("read");
    let differs = read.iter().zip(content(0)).enumerate().filter(|(_, (a, b))| **a != *b).map(|(at, _)| at);
    let differs: Vec<usize> = differs.collect();
    assert!(read == content(0), "{} bytes, different from {:?} to {:?}", read.len(), differs.first(), differs.last());
    cluster.wait_healthy(LIMIT).expect("whole");
    // The writes that did not fit block no file.
    let _ = std::fs::remove_file(at.join(format!("f{acknowledged}")));
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn one_full_storage_disk_only_fails_writes() {
    if can_mount("one_full_storage_disk_only_fails_writes", &["losetup", "mkfs.ext4"]) {
        fill_storage(&["storage-2"], true);
    }
}

#[test]
fn all_storage_disks_full_only_fails_writes() {
    if can_mount("all_storage_disks_full_only_fails_writes", &["losetup", "mkfs.ext4"]) {
        fill_storage(&["storage-1", "storage-2", "storage-3"], false);
    }
}

/// The node keeps a reserve and a ballast, so another program has to fill the disk to the last byte, again and again.
#[test]
fn an_externally_filled_disk_recovers() {
    if !can_mount("an_externally_filled_disk_recovers", &["losetup", "mkfs.ext4"]) {
        return;
    }
    let small_disks = Some((vec!["storage-2".to_owned()], DISK_BYTES));
    let mut cluster = Cluster::start(&Options { small_disks, ..Options::default() }).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let small =
        |number: usize| first_bytes(number, 10_000) == std::fs::read(at.join(format!("f{number}"))).expect("read");
    let files = 1200;
    for number in 0..files {
        std::fs::write(at.join(format!("f{number}")), first_bytes(number, 10_000)).expect("written");
    }
    // Sync each file: the last second's writes are not sent yet, and `sync` does not wait for them.
    for number in 0..files {
        std::fs::File::open(at.join(format!("f{number}"))).and_then(|file| file.sync_all()).expect("synced");
    }
    let filler = cluster.folder().join("cluster/storage-2/filler");
    let line = format!("dd if=/dev/zero bs=64k >> {} 2>/dev/null || true; sync -f {0}", filler.display());
    let ballast = cluster.folder().join("cluster/storage-2/data/ballast");
    until("the ballast is used up", LIMIT, || {
        let left = std::fs::metadata(&ballast)?.len();
        shell(&line, LIMIT)?;
        if left == 0 { Ok(()) } else { bail!("{left} bytes are left") }
    })
    .expect("filled");
    // Removal still works, although it needs index space before it frees any.
    let mut gone = 0;
    until("the disk fails", LIMIT, || {
        // The node has returned free blocks meanwhile.
        shell(&line, LIMIT)?;
        for number in gone..(gone + 100).min(files / 2) {
            std::fs::remove_file(at.join(format!("f{number}")))?;
        }
        gone = (gone + 100).min(files / 2);
        let node = cluster.server("storage-2")?;
        ensure!(node.log().contains("disk is completely full"), "{gone} were removed: {}", node.log_tail());
        Ok(())
    })
    .expect("nothing can be written");
    assert!((files / 2..files).all(small), "the other replicas serve reads");
    std::fs::remove_file(&filler).expect("removed");
    cluster.wait_healthy(LIMIT).expect("the disk recovers once space is free");
    assert!(cluster.server("storage-2").expect("runs").log().contains("restarting the node"));
    assert!((files / 2..files).all(small));
    std::fs::write(at.join("f0"), b"more").expect("space is free");
    cluster.scrub().expect("replicas agree");
    assert!(!cluster.log_tails().contains("panicked"), "{}", cluster.log_tails());
    cluster.mounted(mount).unmount().expect("unmounts");
}

#[test]
fn one_full_metadata_disk_stops_no_client() {
    if !can_mount("one_full_metadata_disk_stops_no_client", &["losetup", "mkfs.ext4"]) {
        return;
    }
    let small_disks = Some((vec!["metadata-2".to_owned()], DISK_BYTES));
    let mut cluster =
        Cluster::start(&Options { storage: 1, replicas: 1, small_disks, ..Options::default() }).expect("healthy");
    // The worst case: the server that clients ask first.
    until("metadata-2 leads", LIMIT, || {
        let leader = cluster.leader_of(1)?;
        if leader != "metadata-2" {
            cluster.restart(&leader)?;
            cluster.wait_healthy(LIMIT)?;
            bail!("{leader} leads");
        }
        Ok(())
    })
    .expect("they take turns");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let filler = cluster.folder().join("cluster/metadata-2/filler");
    let line = format!("dd if=/dev/zero of={} bs=1M 2>/dev/null || true; sync -f {0}", filler.display());
    shell(&line, LIMIT).expect("filled");
    // More than fits into the log's preallocated space.
    let value = vec![7u8; 60_000];
    for number in 0..1200 {
        let path = at.join(format!("f{number}"));
        std::fs::write(&path, b"").expect("created");
        rustix::fs::setxattr(&path, "user.filler", &value, rustix::fs::XattrFlags::empty()).expect("set");
    }
    assert!(cluster.servers().iter_mut().all(|server| server.is_running()), "a server is down");
    std::fs::remove_file(&filler).expect("removed");
    cluster.wait_healthy(LIMIT).expect("the server restarts by itself once space is free");
    for number in 0..1200 {
        assert!(at.join(format!("f{number}")).exists(), "f{number} is gone");
    }
    assert!(!cluster.log_tails().contains("panicked"), "{}", cluster.log_tails());
    cluster.mounted(mount).unmount().expect("unmounts");
}

fn assert_none_halted(status: &serde_json::Value) {
    assert!(status["metadata"].as_array().expect("a list").iter().all(|server| server["state"] == "up"), "{status}");
}

#[test]
fn all_metadata_disks_full_is_a_clean_error() {
    if !can_mount("all_metadata_disks_full_is_a_clean_error", &["losetup", "mkfs.ext4"]) {
        return;
    }
    let names = (1..=3).map(|n| format!("metadata-{n}")).collect();
    let small_disks = Some((names, DISK_BYTES));
    let mut cluster =
        Cluster::start(&Options { storage: 1, replicas: 1, small_disks, ..Options::default() }).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let value = vec![7u8; 60_000];
    let make = |number: usize| -> std::io::Result<()> {
        let path = at.join(format!("f{number}"));
        std::fs::write(&path, b"")?;
        Ok(rustix::fs::setxattr(&path, "user.filler", &value, rustix::fs::XattrFlags::empty())?)
    };
    let most = 2 * DISK_BYTES as usize / value.len();
    let (made, error) =
        (0..most).find_map(|number| make(number).err().map(|error| (number, error))).expect("it is full");
    assert_eq!(error.kind(), ErrorKind::StorageFull, "after {made} files: {error}");
    // Existing files can still be read, written and changed.
    std::fs::write(at.join("f0"), b"more").expect("an existing file is writable");
    std::fs::rename(at.join("f1"), at.join("f2")).expect("replaced");
    assert_eq!(std::fs::metadata(at.join(format!("f{}", made - 1))).expect("stat").len(), 0);
    assert!(cluster.servers().iter_mut().all(|server| server.is_running()), "a server is down");
    let status = cluster.status().expect("a status");
    assert!(status["state"] == "unavailable" && status["findings"][0]["code"] == "metadata_full", "{status}");
    assert_none_halted(&status);
    // The last file exists if its creation was admitted and its attribute was not.
    let last = at.join(format!("f{made}"));
    for path in (0..made)
        .filter(|number| *number != 1)
        .map(|number| at.join(format!("f{number}")))
        .chain(last.exists().then_some(last))
    {
        std::fs::remove_file(path).expect("removing always works");
    }
    // When the space returns depends on table compaction. All clients must keep working regardless.
    assert_none_halted(&cluster.status().expect("a status"));
    assert_eq!(std::fs::read_dir(&at).expect("listed").count(), 0);
    assert!(!cluster.log_tails().contains("panicked"), "{}", cluster.log_tails());
    cluster.mounted(mount).unmount().expect("unmounts");
}
