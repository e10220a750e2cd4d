//! `admin fsck` on a live cluster: clean while clients write, and precise about damage.

use holdfast_store::{Batch, FjallConfig, FjallTable, KeyRange, Table, View};
use holdfast_tests::command::{quote, shell};
use holdfast_tests::load::Load;
use holdfast_tests::{Cluster, Options, can_mount};
use serde_json::Value;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

/// The command's output and exit status.
pub fn fsck(cluster: &Cluster) -> (Value, bool) {
    cluster.admin_json(&["fsck", "--json"], Duration::from_secs(120)).expect("fsck exits with a report")
}

/// The extent file of a storage node that holds these bytes, and their offset.
fn find(folder: &Path, bytes: &[u8]) -> (PathBuf, u64) {
    for entry in std::fs::read_dir(folder).expect("the disk's folder").flatten() {
        let name = entry.file_name();
        if name.to_string_lossy().starts_with("extent-") {
            let content = std::fs::read(entry.path()).expect("read");
            if let Some(at) = content.windows(bytes.len()).position(|window| window == bytes) {
                return (entry.path(), at as u64);
            }
        }
    }
    panic!("no extent in {} holds the bytes", folder.display());
}

#[test]
fn fsck_is_clean_under_load_and_names_a_flipped_byte() {
    if !can_mount("fsck_is_clean_under_load_and_names_a_flipped_byte", &[]) {
        return;
    }
    let mut cluster = Cluster::start(&Options::default()).expect("a healthy cluster");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let marked = vec![0x5a; 1 << 20];
    std::fs::write(at.join("marked"), &marked).expect("written");
    std::fs::File::open(at.join("marked")).and_then(|file| file.sync_all()).expect("synced");
    let load = Load::start(&at, "load").expect("starts");
    load.wait_for(200).expect("acknowledged");
    for _ in 0..3 {
        let (report, clean) = fsck(&cluster);
        assert!(clean && report["clean"] == true, "a false alarm under load: {report}");
        let count = |key: &str| report[key].as_u64().expect("a number");
        assert!(count("inodes") > 2 && count("entries") > 1 && count("chunks") > 0, "{report}");
        assert_eq!(count("metadata_servers"), 3, "{report}");
        // Each of the load's three writers changes one chunk at a time, and the chunk may differ at each check.
        assert!(count("unsettled") <= 3, "{report}");
    }
    assert_eq!(load.stop().errors(), Vec::<String>::new());

    let disk = cluster.folder().join("cluster/storage-2/data");
    let (file, place) = find(&disk, &marked[..8192]);
    let file = std::fs::OpenOptions::new().write(true).open(file).expect("opened");
    file.write_all_at(&[0xa5], place + 4000).expect("damaged");
    let (report, clean) = fsck(&cluster);
    let findings = report["findings"].as_array().expect("a list");
    let checksum = findings.iter().find(|finding| finding["kind"] == "checksum").unwrap_or_else(|| panic!("{report}"));
    assert!(!clean && checksum["what"].as_str().is_some_and(|what| what.contains("s2.")), "{report}");
    // The file still reads correctly.
    assert_eq!(std::fs::read(at.join("marked")).expect("read"), marked);
}

#[test]
fn fsck_accepts_shared_versions_and_finds_a_chunk_that_only_a_snapshot_lacks() {
    if !can_mount("fsck_accepts_shared_versions_and_finds_a_chunk_that_only_a_snapshot_lacks", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    let at = cluster.mounted(mount).path().to_path_buf();
    let in_volume = |line: &str| shell(&format!("cd {} && {line} && sync *", quote(&at)), LIMIT).expect("runs");
    in_volume("for name in gone cut changed; do head -c 20000 /dev/urandom > $name; done");
    cluster.admin(&["snapshot", "create", "main", "first"]).expect("taken");
    in_volume("rm gone && truncate -s 5 cut");
    // More versions of one chunk than a page of the listing holds.
    for number in 0..20 {
        in_volume("head -c 5000 /dev/urandom >> changed");
        cluster.admin(&["snapshot", "create", "main", &format!("s{number}")]).expect("taken");
    }
    cluster.admin(&["volume", "create", "clone", "--from", "main@s3"]).expect("cloned");
    cluster.admin(&["snapshot", "delete", "main", "s3"]).expect("deleted");
    cluster.admin(&["snapshot", "delete", "main", "s4"]).expect("deleted");
    let (report, clean) = fsck(&cluster);
    assert!(clean && report["chunks"].as_u64() > Some(20), "{report}");
    cluster.mounted(mount).unmount().expect("unmounts");

    // Only the first snapshot reads layer 0.
    cluster.server("storage-1").expect("runs").terminate(LIMIT).expect("stopped");
    let index = FjallTable::open(&cluster.folder().join("cluster/storage-1/data/index"), FjallConfig::default())
        .expect("opened");
    let mut batch = Batch::new();
    let keys = index.range(KeyRange::prefix(vec![b'c'])).map(|pair| pair.expect("read").0);
    keys.filter(|key| key.ends_with(&[0; 8])).for_each(|key| batch.remove(key));
    index.commit(batch).and_then(|()| index.persist()).expect("damaged");
    drop(index);
    cluster.restart("storage-1").and_then(|()| cluster.wait_healthy(LIMIT)).expect("serves again");
    let (report, clean) = fsck(&cluster);
    let kinds: Vec<_> = report["findings"].as_array().expect("a list").iter().map(|finding| &finding["kind"]).collect();
    assert!(!clean && kinds == ["lost"; 3], "{report}");
}

#[test]
fn fsck_finds_a_replica_that_no_view_lists_and_its_node_keeps() {
    if !can_mount("fsck_finds_a_replica_that_no_view_lists_and_its_node_keeps", &[]) {
        return;
    }
    let options = Options { metadata: 1, storage: 1, replicas: 1, groups: Some(4), ..Options::default() };
    let mut cluster = Cluster::start(&options).expect("healthy");
    let mount = cluster.mount().expect("mounted");
    std::fs::write(cluster.mounted(mount).path().join("file"), [1; 20_000]).expect("written");
    cluster.mounted(mount).unmount().expect("unmounts");
    let (report, clean) = fsck(&cluster);
    assert!(clean && report["other_bytes"] == 0, "{report}");

    // The chunk and its checksums move to a group that the pool does not have.
    cluster.server("storage-1").expect("runs").terminate(LIMIT).expect("stopped");
    let index = FjallTable::open(&cluster.folder().join("cluster/storage-1/data/index"), FjallConfig::default())
        .expect("opened");
    let in_other_group = |key: &[u8]| [&key[..1], &999_u32.to_be_bytes(), &key[5..]].concat();
    let mut batch = Batch::new();
    for pair in b"cs".iter().copied().flat_map(|kind| index.range(KeyRange::prefix(vec![kind]))) {
        let (key, value) = pair.expect("read");
        let group = [b"g", &key[1..5]].concat();
        batch.put(in_other_group(&group), index.get(&group).expect("read").expect("its group has a row"));
        batch.put(in_other_group(&key), value);
        batch.remove(key);
    }
    index.commit(batch).and_then(|()| index.persist()).expect("moved");
    drop(index);
    cluster.restart("storage-1").and_then(|()| cluster.wait_healthy(LIMIT)).expect("serves again");
    let (report, clean) = fsck(&cluster);
    let is_leftover = |finding: &Value| finding["kind"] == "leftover-replica" && finding["place"] == "group 999";
    assert!(!clean && report["findings"].as_array().expect("a list").iter().any(is_leftover), "{report}");
    assert_eq!(report["other_bytes"], 20_000, "{report}");
}

#[test]
fn fsck_reports_what_it_could_not_check() {
    let mut cluster = Cluster::start(&Options { storage: 1, replicas: 1, ..Options::default() }).expect("healthy");
    let (report, clean) = fsck(&cluster);
    assert!(clean && report["clean"] == true, "{report}");
    cluster.server("metadata-2").expect("there").kill().expect("killed");
    let (report, clean) = fsck(&cluster);
    let what = report["not_checked"].to_string();
    assert!(!clean && what.contains("metadata server 2: it does not answer"), "{report}");
}
