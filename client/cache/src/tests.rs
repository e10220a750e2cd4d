//! Tests of the cache on real files.

use crate::directory::{Directory, LEDGER};
use crate::entries::{Entries, Writing};
use crate::key::Key;
use crate::ledger::Ledger;
use crate::space::make_room;
use crate::{DirectoryError, DiskCache, SIZE_BYTES_MIN, Settings, clear, measure, prepare};
use holdfast_client_core::disk_cache::Fill;
use holdfast_client_core::{CacheUse, Caching};
use holdfast_telemetry::metrics::{Registry, offences};
use holdfast_types::size::MIB;
use holdfast_types::{ChunkIndex, ChunkKey, ClusterId, Generation, InodeId, SnapshotNumber, VolumeId};
use holdfast_wire::stamp::Stamp;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const LENGTH: u32 = MIB as u32;
const PLAIN: CacheUse = CacheUse { caching: Caching::Plain, offshoot: None };
const ENCRYPTED: CacheUse = CacheUse { caching: Caching::Encrypted, ..PLAIN };

fn chunk(index: u64) -> ChunkKey {
    let (volume, inode, generation) = (VolumeId(1), InodeId(2), Generation(3));
    ChunkKey { volume, inode, generation, index: ChunkIndex(index), born: SnapshotNumber(0) }
}

fn fill(index: u64) -> Fill {
    let bytes = format!("secret {index:9}").repeat(LENGTH as usize / 16).into();
    Fill {
        chunk: chunk(index),
        stamp: Stamp { length: LENGTH, ..Stamp::default() },
        offset: 0,
        bytes,
        is_repair: false,
    }
}

/// What the writer of one mount has.
struct Mount {
    directory: Directory,
    entries: Entries,
}

impl Mount {
    fn new(path: &Path, cluster: u128, key: u8) -> Self {
        let entries = Entries::new(ClusterId(cluster), Some(Key::new(&[key; 32])));
        Self { directory: Directory::open(path).unwrap(), entries }
    }

    fn store(&self, cache: CacheUse, index: u64) {
        let mut ledger = Ledger::lock(&self.directory).unwrap();
        assert!(make_room(&mut ledger, MIB + 8192, SIZE_BYTES_MIN).unwrap().is_enough);
        let writing = if index.is_multiple_of(2) { Writing::Direct } else { Writing::Buffered };
        self.entries.store(&mut ledger, cache, &fill(index), writing).unwrap();
    }

    fn has(&self, cache: CacheUse, index: u64) -> bool {
        let loaded = self.entries.load(&self.directory, cache, (chunk(index), 8200, 5000));
        loaded.inspect(|(cached, _)| assert!(cached.bytes == fill(index).bytes[8192..16384])).is_some()
    }
}

fn files(path: &Path) -> Vec<PathBuf> {
    let below = |path: PathBuf| if path.is_dir() { files(&path) } else { vec![path] };
    std::fs::read_dir(path).unwrap().flat_map(|entry| below(entry.unwrap().path())).collect()
}

#[test]
fn a_scan_by_two_mounts_keeps_the_limit_and_the_entries_that_were_hit() {
    let root = tempfile::tempdir().unwrap();
    let mounts = [1, 2].map(|cluster| Mount::new(root.path(), cluster, 0));
    for index in 0..6 {
        mounts[0].store(PLAIN, index);
        mounts[0].entries.note_hit(&mounts[0].directory, PLAIN, chunk(index));
    }
    assert!(!mounts[1].has(PLAIN, 0), "it is another cluster's");
    for index in 100..160 {
        if index % 20 == 0 {
            std::fs::write(root.path().join("holdfast-chunks").join(LEDGER), [0; 3000]).unwrap();
        }
        mounts[index as usize % 2].store(PLAIN, index);
        assert!(measure(root.path()).unwrap().bytes <= SIZE_BYTES_MIN);
    }
    assert!((0..6).all(|index| mounts[0].has(PLAIN, index)) && mounts[1].has(PLAIN, 159));
    assert!(files(root.path()).iter().all(|file| file.metadata().unwrap().permissions().mode() & 0o077 == 0));

    std::fs::write(root.path().join("other"), "").unwrap();
    assert!(clear(root.path()).unwrap().entries >= 12);
    assert_eq!(files(root.path()), [root.path().join("other")]);
}

#[test]
fn encrypted_entries_hide_their_bytes_and_displace_the_clusters_others() {
    let root = tempfile::tempdir().unwrap();
    let [before, after, other] = [(1, 1), (1, 2), (2, 1)].map(|(cluster, key)| Mount::new(root.path(), cluster, key));
    let readable = || {
        let is_readable = |file: &&PathBuf| String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains("secret");
        files(root.path()).iter().filter(is_readable).count()
    };
    before.store(PLAIN, 1);
    let plain = files(root.path()).into_iter().find(|file| file.to_string_lossy().contains(".plain.")).unwrap();
    let mut plain = std::fs::File::open(plain).unwrap();
    other.store(PLAIN, 1);
    before.store(ENCRYPTED, 2);
    assert!(before.has(ENCRYPTED, 2) && !before.has(ENCRYPTED, 1) && !after.has(ENCRYPTED, 2));
    assert_eq!(readable(), 2);

    after.store(ENCRYPTED, 3);
    after.entries.remove_outdated(&mut Ledger::lock(&after.directory).unwrap()).unwrap();
    assert_eq!((measure(root.path()).unwrap().entries, readable()), (2, 1));
    assert!(after.has(ENCRYPTED, 3) && other.has(PLAIN, 1));
    let mut freed = Vec::new();
    std::io::Read::read_to_end(&mut plain, &mut freed).unwrap();
    assert!(!freed.is_empty() && freed.iter().all(|byte| *byte == 0), "the plain entry is overwritten");
}

#[test]
fn a_directory_that_others_can_write_or_that_the_mount_would_cover_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    std::fs::create_dir(at("open")).unwrap();
    std::fs::set_permissions(at("open"), std::fs::Permissions::from_mode(0o775)).unwrap();
    std::fs::write(at("file"), "").unwrap();
    std::fs::create_dir(at("mnt")).unwrap();
    std::os::unix::fs::symlink("mnt", at("link")).unwrap();
    for (name, reason) in [("open", "chmod go-w"), ("file", "not a directory"), ("link/a/b", "Holdfast mount")] {
        let refusal = prepare(&at(name), &at("mnt"));
        assert!(matches!(&refusal, Err(DirectoryError::Refused(text)) if text.contains(reason)), "{refusal:?}");
    }
    prepare(&at("mnt-cache/new"), &at("mnt")).unwrap();
}

#[tokio::test]
async fn fills_are_dropped_while_the_writer_is_stuck_and_a_deleted_directory_comes_back() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("cache");
    let stuck = Directory::open(&path).unwrap();
    let lock = Ledger::lock(&stuck).unwrap();
    let mut registry = Registry::default();
    let settings = Settings { directory: path.clone(), size_bytes: SIZE_BYTES_MIN };
    let cache = DiskCache::with_key(settings, ClusterId(1), None, &mut registry).unwrap();
    assert_eq!(offences(&registry, "holdfast_client_"), Vec::<String>::new());
    let same = fill(1);
    (0..200).for_each(|_| cache.fill(PLAIN, same.clone()));
    assert!(cache.look_up(PLAIN, (chunk(1), 0, 1)).await.is_none());
    assert_eq!((cache.status().queued_bytes, cache.status().total.skipped_bytes), (128 * MIB, 72 * MIB));

    drop(lock);
    for round in 1..=2 {
        while cache.status().queued_bytes > 0 {
            cache.drain().await;
        }
        assert_eq!((cache.status().total.written_bytes, measure(&path).unwrap().entries), (round * MIB, 1));
        if round == 1 {
            std::fs::remove_dir_all(&path).unwrap();
            cache.fill(PLAIN, fill(2));
        }
    }
}
