//! The memory of every command on many files. It is measured in a process that does nothing else.
//!
//! `benches/README.md` has the command that runs it with ten million files.

use super::model::{ROOT, name};
use crate::bucket::Bucket;
use crate::format::{Entry, SEGMENT_BYTES};
use crate::location::Location;
use crate::volume::{Answer, Sink, Source, SourceFile, Stat, Visitor, ready};
use crate::{Control, Options, Origin, Prune};
use bytes::Bytes;
use holdfast_types::size::{GIB, MIB};
use holdfast_types::{FileName, InodeId, Timestamp};
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::OpenPolicy;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// The number of files. If it is set, this process is the measured one.
const FILES: &str = "HOLDFAST_TEST_BACKUP_FILES";
const TEST: &str = "tests::memory::memory_hardly_grows_with_the_number_of_files";
const BOUND_BYTES: u64 = 512 * MIB;
const LARGE: InodeId = InodeId(2);
const SMALL_BYTES: u64 = 16;

/// The costliest shape: one directory of distinct small files that all claim a further name, and last a large file that
/// does not compress. Each edition changes 1 % of the small files and half of the large one.
#[derive(Clone, Copy)]
struct Generated {
    files: u64,
    edition: u8,
}

impl Generated {
    fn large_bytes(self) -> u64 {
        (self.files / 20_000 + 2) * SEGMENT_BYTES
    }

    fn edition_of(self, inode: InodeId) -> u8 {
        if inode == LARGE || inode.0.is_multiple_of(100) { self.edition } else { 0 }
    }

    fn stat(self, inode: InodeId, kind: FileKind) -> Stat {
        let size = if inode == LARGE { self.large_bytes() } else { SMALL_BYTES };
        let version = Some([self.edition_of(inode); 12]);
        Stat {
            inode,
            kind,
            mode: Default::default(),
            uid: Default::default(),
            gid: Default::default(),
            rdev: Default::default(),
            links: 2,
            size,
            atime: Default::default(),
            mtime: Default::default(),
            sparse: Default::default(),
            xattrs: Default::default(),
            version,
            generation: Default::default(),
            truncations: Default::default(),
        }
    }
}

impl Source for Generated {
    fn root(&self) -> Stat {
        self.stat(ROOT, FileKind::Directory)
    }

    fn list<'a>(&'a self, _: InodeId, found: Visitor<'a>) -> Answer<'a, ()> {
        for number in 100..100 + self.files {
            found(name(&number.to_string()), self.stat(InodeId(number), FileKind::File));
        }
        found(name("large"), self.stat(LARGE, FileKind::File));
        ready(())
    }

    fn read_link(&self, _: InodeId) -> Answer<'_, Bytes> {
        unreachable!("there are no symbolic links")
    }

    fn xattrs(&self, _: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        ready(Vec::new())
    }

    fn policy(&self, _: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        ready(None)
    }

    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        ready(Arc::new(File { inode, edition: self.edition_of(inode) }) as Arc<dyn SourceFile>)
    }
}

struct File {
    inode: InodeId,
    edition: u8,
}

impl SourceFile for File {
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>> {
        unreachable!("there are no holes")
    }

    fn read(&self, range: Range<u64>) -> Answer<'_, Bytes> {
        let edition = if (range.start / SEGMENT_BYTES).is_multiple_of(2) { self.edition } else { 0 };
        let seed = [self.inode.0, range.start, edition.into()].map(u64::to_le_bytes);
        let mut data = vec![0; (range.end - range.start) as usize];
        blake3::Hasher::new().update(seed.as_flattened()).finalize_xof().fill(&mut data);
        ready(data.into())
    }
}

/// Counts the bytes that it gets.
#[derive(Default)]
struct Discard(AtomicU64);

impl Sink for Discard {
    fn root(&self) -> InodeId {
        ROOT
    }

    fn make<'a>(&'a self, _: InodeId, _: &'a FileName, entry: &'a Entry) -> Answer<'a, InodeId> {
        ready(entry.inode)
    }

    fn write(&self, _: InodeId, _: u64, data: Bytes) -> Answer<'_, ()> {
        self.0.fetch_add(data.len() as u64, Relaxed);
        ready(())
    }

    fn close(&self, _: InodeId, _: Option<u64>) -> Answer<'_, ()> {
        ready(())
    }

    fn set_xattr(&self, _: InodeId, _: Bytes, _: Bytes) -> Answer<'_, ()> {
        unreachable!("there are no attributes")
    }

    fn finish<'a>(&'a self, _: InodeId, _: &'a Entry, _: Timestamp) -> Answer<'a, ()> {
        ready(())
    }

    fn link(&self, _: InodeId, _: InodeId, _: FileName) -> Answer<'_, ()> {
        unreachable!("no further name is listed")
    }
}

/// Runs a command, and prints the peak of resident memory meanwhile. That includes what earlier commands have left.
async fn measured<T>(command: &str, work: impl Future<Output = crate::Result<T>>) -> T {
    std::fs::write("/proc/self/clear_refs", "5").expect("the peak can be reset");
    let begun = Instant::now();
    let result = work.await.unwrap();
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse::<u64>().ok());
    let bytes = kib.expect("a peak") * 1024;
    println!("{command}, {} s: peak of {} MiB", begun.elapsed().as_secs(), bytes / MIB);
    assert!(bytes < BOUND_BYTES);
    result
}

async fn work(files: u64) {
    let folder = tempfile::tempdir().unwrap();
    let options = Options { create: true, ..Options::default() };
    let control = Control::default();
    let store = Location::Directory(folder.path().into()).connect(&options).await.unwrap();
    let bucket = Arc::new(Bucket::open(store, &options).await.unwrap());
    let mut ids = Vec::new();
    // This size gets the largest packs.
    let origin = Origin { bytes: 1024 * GIB, ..Origin::default() };
    let labels = Default::default();
    for (edition, command, changed) in [(0, "first backup", files), (1, "increment", files.div_ceil(100))] {
        let source = Generated { files, edition };
        let create = crate::create::create(&bucket, Arc::new(source), &origin, &labels, &control);
        let created = measured(command, create).await;
        assert_eq!(created.backup.inodes, files + 2);
        assert_eq!(created.bytes_read, changed * SMALL_BYTES + source.large_bytes());
        ids.push(created.backup.id);
    }
    let wanted = Prune { expired: vec![ids.remove(0)], ..Prune::default() };
    let pruned = measured("prune", crate::prune::prune(&bucket, &wanted, &control)).await;
    assert_eq!(pruned.removed, wanted.expired);
    assert_eq!(measured("verify", crate::verify::verify(&bucket, &ids, false, &control)).await.sound, ids);
    let manifest = bucket.manifest(ids[0]).await.unwrap();
    let sink = Arc::new(Discard::default());
    let restore = crate::restore::restore(&bucket, &manifest, None, Arc::clone(&sink) as _, false, &control);
    assert_eq!(measured("restore", restore).await.inodes, files + 2);
    assert_eq!(sink.0.load(Relaxed), files * SMALL_BYTES + Generated { files, edition: 1 }.large_bytes());
}

/// The highest peak of all commands.
fn peak_mib(files: u64) -> u64 {
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", TEST, "--nocapture"]).env(FILES, files.to_string()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    let peaks = text.lines().filter_map(|line| line.split_once("peak of ")?.1.strip_suffix(" MiB")?.parse().ok());
    peaks.max().unwrap_or_else(|| panic!("{output:?}"))
}

#[tokio::test]
async fn memory_hardly_grows_with_the_number_of_files() {
    if let Ok(files) = std::env::var(FILES) {
        return work(files.parse().unwrap()).await;
    }
    // The smaller number is more than are sorted in memory, and than one pack holds.
    let is_long = std::env::var_os("HOLDFAST_TEST_LONG").is_some();
    let (files, most_mib) = if is_long { (1_000_000, 320) } else { (9000, 128) };
    let peak_mib = peak_mib(files);
    assert!(peak_mib < most_mib, "{peak_mib} MiB");
}
