//! A copy gives back exactly the rows of its tables, whatever has happened to the server or the disk.

use super::disks::Disks;
use super::tap::{QUEUE_BYTES_MAX, Tap};
use super::writer::{LOG_BYTES_MIN, Owner, Standing, Writer};
use super::{AssembleError, CopyDirectory, Source, assemble, copies_in};
use crate::backup::{Reader, Row};
use holdfast_store::{Batch, KeyRange, MemoryTable, Table};
use holdfast_types::prng::Prng;
use holdfast_types::{ClusterId, ServerId, ShardId, Timestamp};
use holdfast_wire::codec;
use holdfast_wire::level::Level;
use holdfast_wire::metadata_copy::{Manifest, Part};
use std::fs;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

const CURRENT: Standing = Standing { is_current: true, level: Level::NEWEST, now: Timestamp { seconds: 7, nanos: 0 } };

type Rows = [Vec<Row>; 2];

fn empty_tables() -> [Arc<dyn Table>; 2] {
    [Arc::new(MemoryTable::new()), Arc::new(MemoryTable::new())]
}

struct OnDisk(CopyDirectory, Manifest);

impl Source for OnDisk {
    fn manifest(&self) -> &Manifest {
        &self.1
    }

    fn open(&self, part: Part) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(fs::File::open(self.0.file(part, self.1.generation))?))
    }
}

/// A host with the data disks `a` and `b`, and a server whose tables are in memory.
struct Host {
    directory: tempfile::TempDir,
    tables: [Arc<dyn Table>; 2],
    tap: Arc<Tap>,
    writer: Writer,
    index: u64,
    prng: Prng,
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        for name in ["a", "b", "storage-1"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        ["a/identity", "b/identity"].iter().for_each(|name| fs::write(directory.path().join(name), "").unwrap());
        let config = "disks = [{ id = 1, path = '../a' }, { id = 2, path = '../b' }]\n";
        fs::write(directory.path().join("storage-1/config.toml"), config).unwrap();
        let tables = empty_tables();
        let (tap, writer) = Self::start(&directory, &tables);
        let mut host = Self { directory, tables, tap, writer, index: 0, prng: Prng::new(1) };
        host.change(20);
        host
    }

    fn start(directory: &tempfile::TempDir, tables: &[Arc<dyn Table>; 2]) -> (Arc<Tap>, Writer) {
        let tap = Tap::new(tables.clone());
        let owner = Owner { cluster: ClusterId(9), server: ServerId(1), shard: ShardId::VOLUMES };
        let writer = Writer::new(owner, Disks { host: directory.path().into(), encryption: None }, &tap.cut());
        (tap, writer)
    }

    fn restart(&mut self) {
        (self.tap, self.writer) = Self::start(&self.directory, &self.tables);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A batch with the row of the next position: index, term and stamp.
    fn next_batch(&mut self) -> Batch {
        self.index += 1;
        let mut batch = Batch::new();
        batch.put(vec![0], codec::encode(&(self.index, 1u64, Timestamp::default())));
        batch
    }

    /// Commits to both tables. The keys are few, so rows are often replaced and removed.
    fn change(&mut self, value_bytes: usize) {
        for slot in [0, 1, 1] {
            let mut batch = self.next_batch();
            for _ in 0..8 {
                let key = vec![9, self.prng.below(40) as u8];
                match self.prng.below(3) {
                    0 => batch.remove(key),
                    _ => batch.put(key, vec![self.index as u8; value_bytes]),
                }
            }
            self.tap.table(slot).commit(batch).unwrap();
        }
    }

    fn step(&mut self, standing: Standing) -> Result<(), String> {
        self.writer.step(|| Some(self.tap.cut()), standing)
    }

    /// Steps until the copy has all changes, and `is_done`.
    fn settle_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let started = Instant::now();
        while self.step(CURRENT).is_err() || !is_done(self) {
            assert!(started.elapsed() < Duration::from_secs(60), "{:?}", self.step(CURRENT));
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn settle(&mut self) {
        self.settle_until(|_| true);
    }

    fn rows(&self) -> Rows {
        self.tables.each_ref().map(|table| table.range(KeyRange::all()).map(Result::unwrap).collect())
    }

    fn copy(&self, disk: &str) -> OnDisk {
        let (directory, manifest) = copies_in(&self.path(disk)).pop().expect("a copy");
        OnDisk(directory, manifest)
    }

    fn restored(&self, disk: &str) -> Result<Rows, AssembleError> {
        let copy = self.copy(disk);
        assemble(&copy, &[&copy], &self.path("backup"))?;
        let (mut reader, _) = Reader::open(fs::File::open(self.path("backup")).unwrap()).unwrap();
        let mut rows = Rows::default();
        while let Some((shard, more)) = reader.next_rows().unwrap() {
            rows[shard.slot()].extend(more);
        }
        Ok(rows)
    }

    fn assert_copied(&self, disk: &str) {
        assert!(self.restored(disk).unwrap() == self.rows(), "the copy on {disk} differs from the tables");
    }
}

#[test]
fn the_log_follows_the_tables_across_a_restart_and_a_torn_append() {
    let mut host = Host::new();
    host.settle();
    let generation = host.copy("a").1.generation;
    for round in 0..4 {
        host.change(round);
        assert_eq!(host.step(CURRENT), Ok(()));
        let log = host.copy("a").0.file(Part::Log, generation);
        fs::File::options().append(true).open(log).unwrap().write_all(&[7; 300]).unwrap();
        host.assert_copied("a");
        host.restart();
    }
    assert_eq!(host.copy("a").1.generation, generation, "no new base was needed");
}

#[test]
fn a_log_that_has_outgrown_its_base_is_replaced_while_the_copy_stays_current() {
    let mut host = Host::new();
    host.settle();
    let first = host.copy("a").1.generation;
    while host.copy("a").1.generation == first {
        host.change(if host.copy("a").1.log_bytes > LOG_BYTES_MIN { 10 } else { 100_000 });
        assert_eq!(host.step(CURRENT), Ok(()));
    }
    host.assert_copied("a");
    assert!(host.copy("a").1.log_bytes < LOG_BYTES_MIN);
    assert_eq!(fs::read_dir(host.copy("a").0.path()).unwrap().count(), 3, "the former generation is gone");
}

#[test]
fn after_a_gap_the_former_copy_stays_whole_until_a_current_server_has_replaced_it() {
    let crash = |host: &mut Host| {
        host.change(5);
        host.restart();
    };
    let install_snapshot = |host: &mut Host| {
        let mut replacement = host.tap.table(1).replace().unwrap();
        replacement.commit(host.next_batch()).unwrap();
        replacement.finish().unwrap();
    };
    let overflow = |host: &mut Host| {
        let mut batch = host.next_batch();
        batch.put(vec![9, 99], vec![0; 1 << 20]);
        (0..=QUEUE_BYTES_MAX >> 20).for_each(|_| host.tap.table(1).commit(batch.clone()).unwrap());
    };
    let go_back_in_time = |host: &mut Host| {
        (host.tables, host.index) = (empty_tables(), 0);
        host.restart();
    };
    let gaps: [fn(&mut Host); 4] = [crash, install_snapshot, overflow, go_back_in_time];
    for gap in gaps {
        let mut host = Host::new();
        host.settle();
        let before = (host.rows(), host.copy("a").1);
        gap(&mut host);
        for _ in 0..3 {
            host.change(6);
            assert!(host.step(Standing { is_current: false, ..CURRENT }).is_err());
        }
        assert!((host.restored("a").unwrap(), host.copy("a").1) == before);
        host.settle();
        host.assert_copied("a");
    }
}

#[test]
fn a_server_that_has_gone_back_in_time_keeps_the_newer_copy_until_the_storage_node_follows_it() {
    let mut host = Host::new();
    host.settle();
    let before = host.rows();
    let watermark = fs::File::create(host.path("b/.watermark")).unwrap();
    watermark.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(8)).unwrap();
    (host.tables, host.index) = (empty_tables(), 0);
    host.restart();
    for _ in 0..5 {
        host.change(6);
        assert!(host.step(CURRENT).is_err_and(|reason| reason.contains("former copy is newer")));
    }
    assert!(host.restored("a").unwrap() == before);
    watermark.set_modified(SystemTime::now()).unwrap();
    host.settle();
    host.assert_copied("a");
}

#[test]
fn only_a_current_server_makes_its_copy_younger() {
    let mut host = Host::new();
    host.settle();
    let later = Timestamp { seconds: 100, nanos: 0 };
    host.change(3);
    assert_eq!(host.step(Standing { is_current: false, now: later, ..CURRENT }), Ok(()));
    assert_eq!(host.copy("a").1.current_at, CURRENT.now);
    assert_eq!(host.step(Standing { now: later, ..CURRENT }), Ok(()));
    assert_eq!(host.copy("a").1.current_at, later);
}

#[test]
fn the_copy_leaves_a_disk_that_is_unmounted_or_fails_and_writes_nothing_to_a_mount_point() {
    let mut host = Host::new();
    host.settle();
    fs::rename(host.path("a"), host.path("shelf")).unwrap();
    fs::create_dir(host.path("a")).unwrap();
    host.change(4);
    host.settle();
    host.assert_copied("b");

    // Every write to `b` now fails.
    fs::remove_dir_all(host.path("b/.metadata-copy")).unwrap();
    fs::write(host.path("b/.metadata-copy"), "").unwrap();
    assert!(host.step(CURRENT).is_err_and(|reason| reason.contains("../b: ")));
    assert_eq!(fs::read_dir(host.path("a")).unwrap().count(), 0);
    fs::remove_dir(host.path("a")).unwrap();
    fs::rename(host.path("shelf"), host.path("a")).unwrap();
    host.settle();
    host.assert_copied("a");
}

#[test]
fn a_plain_disk_of_a_node_with_a_key_takes_no_copy() {
    let mut host = Host::new();
    let config = host.path("storage-1/config.toml");
    let plain = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("{plain}[encryption]\nkey-file = 'key'\n")).unwrap();
    let is_plain = holdfast_datadir::protection(&host.path("a"), false) == holdfast_wire::encryption::Protection::Plain;
    assert_eq!(host.step(CURRENT).is_err_and(|reason| reason.contains("not encrypted")), is_plain);
    fs::write(&config, format!("{plain}[encryption]\ndeclared = true\n")).unwrap();
    host.settle();
}

#[test]
fn a_damaged_copy_is_refused() {
    let mut host = Host::new();
    host.settle();
    host.change(30);
    host.settle();
    let OnDisk(directory, manifest) = host.copy("a");
    for part in [Part::Base, Part::Log] {
        let path = directory.file(part, manifest.generation);
        let intact = fs::read(&path).unwrap();
        for at in [0, intact.len() / 2, intact.len() - 1] {
            let mut damaged = intact.clone();
            damaged[at] ^= 1;
            fs::write(&path, damaged).unwrap();
            assert!(matches!(host.restored("a"), Err(AssembleError::Unusable { .. })), "{part:?} at {at}");
        }
        fs::write(&path, intact).unwrap();
    }
    let short = OnDisk(directory, Manifest { log_bytes: 0, ..manifest });
    assert!(matches!(assemble(&short, &[], &host.path("backup")), Err(AssembleError::Unusable { .. })));
}
