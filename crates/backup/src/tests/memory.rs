//! The memory of backups, checks and prunes of many files. It is measured in a process that does nothing else.

use super::model::{ROOT, name};
use crate::bucket::Bucket;
use crate::location::Location;
use crate::volume::{Answer, Source, SourceFile, Stat, Visitor, ready};
use crate::{Control, Options, Origin, Prune};
use bytes::Bytes;
use holdfast_types::InodeId;
use holdfast_wire::namespace::FileKind;
use holdfast_wire::open::OpenPolicy;
use std::ops::Range;
use std::sync::Arc;

/// The number of files. It is set only in the measured process.
const FILES: &str = "HOLDFAST_TEST_BACKUP_FILES";
const TEST: &str = "tests::memory::memory_hardly_grows_with_the_number_of_files";

/// One directory with so many files, each of which holds its number.
struct Generated(u64);

fn stat(inode: InodeId, kind: FileKind) -> Stat {
    let (mode, uid, gid, rdev, atime, mtime, sparse, xattrs) = Default::default();
    Stat {
        inode,
        kind,
        mode,
        uid,
        gid,
        rdev,
        links: 1,
        size: 8,
        atime,
        mtime,
        sparse,
        xattrs,
        version: Some([0; 12]),
        content: (0, 0),
    }
}

impl Source for Generated {
    fn root(&self) -> Stat {
        stat(ROOT, FileKind::Directory)
    }

    fn list<'a>(&'a self, _: InodeId, found: Visitor<'a>) -> Answer<'a, ()> {
        (2..self.0 + 2).for_each(|number| found(name(&number.to_string()), stat(InodeId(number), FileKind::File)));
        ready(())
    }

    fn read_link(&self, _: InodeId) -> Answer<'_, Bytes> {
        unreachable!("there are no links")
    }

    fn xattrs(&self, _: InodeId) -> Answer<'_, Vec<(Bytes, Bytes)>> {
        ready(Vec::new())
    }

    fn policy(&self, _: InodeId) -> Answer<'_, Option<OpenPolicy>> {
        ready(None)
    }

    fn open(&self, inode: InodeId) -> Answer<'_, Arc<dyn SourceFile>> {
        ready(Arc::new(inode) as Arc<dyn SourceFile>)
    }
}

impl SourceFile for InodeId {
    fn extents(&self) -> Answer<'_, Vec<Range<u64>>> {
        unreachable!("there are no holes")
    }

    fn read(&self, _: Range<u64>) -> Answer<'_, Bytes> {
        ready(Bytes::copy_from_slice(&self.0.to_le_bytes()))
    }
}

/// What a schedule does: two backups, a prune of the first, and a check.
async fn work(files: u64) {
    let folder = tempfile::tempdir().unwrap();
    let (options, control) = (Options { create: true, ..Options::default() }, Control::default());
    let store = Location::Directory(folder.path().into()).connect(&options).await.unwrap();
    let (bucket, mut ids) = (Arc::new(Bucket::open(store, &options).await.unwrap()), Vec::new());
    for (files, read) in [(files, files * 8), (files + 1, 8)] {
        let (source, origin, labels) = (Arc::new(Generated(files)), Origin::default(), Default::default());
        let created = crate::create::create(&bucket, source, &origin, &labels, &control).await.unwrap();
        assert_eq!((created.backup.inodes, created.bytes_read), (files + 1, read));
        ids.push(created.backup.id);
    }
    let wanted = Prune { expired: vec![ids.remove(0)], ..Prune::default() };
    assert_eq!(crate::prune::prune(&bucket, &wanted, &control).await.unwrap().removed, wanted.expired);
    assert_eq!(crate::verify::verify(&bucket, &ids, false, &control).await.unwrap().sound, ids);
}

fn peak_bytes(files: u64) -> u64 {
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", TEST, "--nocapture"]).env(FILES, files.to_string()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let peak = text.split_once("VmHWM:").and_then(|(_, rest)| rest.split_whitespace().next()?.parse::<u64>().ok());
    peak.unwrap_or_else(|| panic!("{output:?}")) * 1024
}

#[tokio::test]
async fn memory_hardly_grows_with_the_number_of_files() {
    if let Ok(files) = std::env::var(FILES) {
        work(files.parse().unwrap()).await;
        return println!("{}", std::fs::read_to_string("/proc/self/status").unwrap());
    }
    if std::env::var_os("HOLDFAST_TEST_LONG").is_some() {
        let (few, many) = (peak_bytes(100_000), peak_bytes(1_100_000));
        let ten_million = few + many.saturating_sub(few) * 10;
        assert!(ten_million < 512 << 20, "{few} and {many} bytes");
    } else {
        // More than are sorted in memory, and than one pack holds.
        assert!(peak_bytes(9000) < 128 << 20);
    }
}
