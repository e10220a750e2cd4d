//! A block rots on the last disk that has it. The loss stays that small, and the operator learns the file's name.

use holdfast_tests::mount::Wanted;
use holdfast_tests::report::long;
use holdfast_tests::{Cluster, Options, can_mount, until};
use rustix::io::Errno;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const BLOCK: usize = 4096;
const BLOCKS: usize = 24;
/// The block that rots.
const LOST: usize = 9;

fn block(number: usize) -> Vec<u8> {
    format!("block {number:09} ").repeat(BLOCK / 16).into_bytes()
}

fn write_synced(path: &Path) {
    let mut file = File::create(path).expect("created");
    file.write_all(&(0..BLOCKS).flat_map(block).collect::<Vec<_>>()).and_then(|()| file.sync_all()).expect("durable");
}

/// A new mount, which has nothing cached.
fn mount(cluster: &mut Cluster, volume: &str) -> (usize, PathBuf) {
    let number = cluster.prepare_mount_of(&Wanted { volume, ..Wanted::default() }).expect("prepared");
    cluster.mounted(number).restart().expect("mounted");
    (number, cluster.mounted(number).path().to_path_buf())
}

/// The blocks of the file that give `EIO`. All others must be as they were written.
fn unreadable(cluster: &mut Cluster, volume: &str) -> Vec<usize> {
    let (number, at) = mount(cluster, volume);
    let file = File::open(at.join("dir/rotten")).expect("opened");
    let fails = |number: &usize| {
        let mut bytes = vec![0; BLOCK];
        match file.read_exact_at(&mut bytes, (number * BLOCK) as u64) {
            Ok(()) => assert!(bytes == block(*number), "block {number} of {volume} is wrong"),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => return true,
            Err(error) => panic!("block {number} of {volume}: {error}"),
        }
        false
    };
    let failed = (0..BLOCKS).filter(fails).collect();
    drop(file);
    cluster.mounted(number).unmount().expect("unmounted");
    failed
}

fn data(cluster: &Cluster, node: u32) -> PathBuf {
    cluster.folder().join(format!("cluster/storage-{node}/data"))
}

fn rot(data: &Path) {
    let files = std::fs::read_dir(data).expect("listed").flatten();
    let mut rotted = 0;
    for extent in files.filter(|file| file.file_name().to_string_lossy().starts_with("extent-")) {
        let bytes = std::fs::read(extent.path()).expect("read");
        if let Some(at) = bytes.chunks(BLOCK).position(|found| found.starts_with(&block(LOST)[..16])) {
            let file = File::options().write(true).open(extent.path()).expect("opened");
            file.write_all_at(b"x", (at * BLOCK) as u64).and_then(|()| file.sync_all()).expect("damaged");
            rotted += 1;
        }
    }
    assert_eq!(rotted, 1);
}

fn status_says(cluster: &Cluster, words: &str) {
    until(words, LIMIT, || {
        let status = cluster.status()?;
        anyhow::ensure!(status.to_string().contains(words), "{status}");
        Ok(())
    })
    .unwrap();
}

/// Leaves the first node as the only member of all groups, lets the block rot there, and replaces the other disks.
pub fn lose_block(replicas: u32) -> Cluster {
    let options = Options { metadata: 1, storage: replicas, replicas, groups: Some(4), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("a healthy cluster");
    let (number, at) = mount(&mut cluster, "main");
    std::fs::create_dir(at.join("dir")).expect("created");
    write_synced(&at.join("dir/rotten"));
    cluster.mounted(number).unmount().expect("unmounted");
    cluster.admin(&["snapshot", "create", "main", "before"]).expect("taken");
    for node in 2..=replicas {
        cluster.server(&format!("storage-{node}")).and_then(|server| server.kill()).expect("killed");
    }
    status_says(&cluster, "4 groups have too few members in sync");
    rot(&data(&cluster, 1));
    for node in 2..=replicas {
        let data = data(&cluster, node);
        std::fs::remove_dir_all(&data).and_then(|()| std::fs::create_dir(&data)).expect("emptied");
        std::fs::write(data.join("new-disk"), "").expect("declared");
        cluster.restart(&format!("storage-{node}")).expect("ready");
    }
    cluster
}

#[test]
fn a_lost_block_stops_nothing_else_and_is_named() {
    if !can_mount("a_lost_block_stops_nothing_else_and_is_named", &[]) {
        return;
    }
    for replicas in if long() { 2..=3 } else { 2..=2 } {
        let mut cluster = lose_block(replicas);
        cluster.admin(&["volume", "create", "other"]).expect("created");
        let (_, other) = mount(&mut cluster, "other");
        (0..16).for_each(|number| write_synced(&other.join(number.to_string())));

        let extent = format!("the block of 4096 bytes at offset {}", LOST * BLOCK);
        let named = format!("has lost blocks: /dir/rotten ({extent}), /dir/rotten in snapshot main@before ({extent})");
        status_says(&cluster, &named);
        // No read or resync finds the block again after this.
        for node in 1..=replicas {
            let name = format!("storage-{node}");
            assert!(cluster.server(&name).and_then(|server| server.terminate(LIMIT)).expect("stopped").success());
        }
        (1..=replicas).for_each(|node| cluster.restart(&format!("storage-{node}")).expect("ready"));
        status_says(&cluster, &named);
        assert_eq!(unreadable(&mut cluster, "main"), [LOST]);

        let (fsck, is_clean) = cluster.admin_json(&["fsck", "--json"], LIMIT).expect("a report");
        let lost = fsck["findings"].as_array().into_iter().flatten().filter(|finding| finding["kind"] == "lost");
        let places: Vec<_> = lost.map(|finding| &finding["place"]).collect();
        assert!(!is_clean && places == ["main:/dir/rotten", "main@before:/dir/rotten"], "{fsck}");

        let (_, at) = mount(&mut cluster, "main");
        let file = File::options().write(true).open(at.join("dir/rotten")).expect("opened");
        file.write_all_at(&block(LOST), (LOST * BLOCK) as u64).and_then(|()| file.sync_all()).expect("overwritten");
        assert!(unreadable(&mut cluster, "main").is_empty());
        assert_eq!(unreadable(&mut cluster, "main@before"), [LOST]);
        status_says(&cluster, "has lost blocks: /dir/rotten in snapshot main@before");
        cluster.admin(&["snapshot", "delete", "main", "before"]).expect("deleted");
        cluster.wait_healthy(LIMIT).expect("healthy without the block");
    }
}
