//! Stores the newest [`Watermark`] and [`TimelinePoint`] beside the data. Metadata servers that restart compare their
//! logs with them.
//!
//! ```text
//! .watermark:  "HFMARK01" | crc32 of the rest | encoded `Stored`
//!              "HFMARK02" | crc32 of the rest | encoded `Stored` | encoded `StoredPoint`      from feature level 6
//! ```
//! * The file has a fixed size and is overwritten in place, so a write needs no space and one sync.
//! * Each write goes to the next of the node's disks. A start takes the furthest watermark that it finds.
//! * It is best effort. A write that fails or hangs is repeated on the next disk, and a damaged file is ignored.

use crate::kept::{Format, KeptFile};
use holdfast_types::{LogIndex, Term, Timestamp};
use holdfast_wire::history::{TimelinePoint, Watermark};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};

const FILE: KeptFile<Stored> = KeptFile::new(".watermark", Format::Sealed(b"HFMARK01"));
const FILE_WITH_POINT: KeptFile<(Stored, StoredPoint)> = KeptFile::new(".watermark", Format::Sealed(b"HFMARK02"));
/// Minimum interval between writes, and how long one may take before the next disk is tried.
const PAUSE: Duration = Duration::from_millis(500);

/// The term and the index of each shard. They are little-endian bytes, because the encoded size of a number varies.
type Stored = [[[u8; 8]; 2]; 2];
/// The index, the term, and the time in nanoseconds.
type StoredPoint = ([u8; 8], [u8; 8], [u8; 16]);

/// What a leader has said of its logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Witnessed {
    pub watermark: Watermark,
    pub point: Option<TimelinePoint>,
}

impl Witnessed {
    fn furthest(self, other: Self) -> Self {
        Self { watermark: self.watermark.furthest(other.watermark), point: self.point.max(other.point) }
    }
}

/// The file in each of a node's disk directories, and the newest watermark.
pub(crate) struct WatermarkFile {
    /// Each is locked while it is written.
    directories: Vec<Arc<Mutex<PathBuf>>>,
    /// What the files held at the start.
    found: Option<Witnessed>,
    newest: watch::Sender<Option<Witnessed>>,
}

impl WatermarkFile {
    pub fn open(directories: Vec<PathBuf>) -> Self {
        let found = directories.iter().filter_map(|directory| read(directory)).reduce(Witnessed::furthest);
        let directories = directories.into_iter().map(|directory| Arc::new(Mutex::new(directory))).collect();
        Self { directories, found, newest: watch::channel(found).0 }
    }

    /// The watermark that was last read or taken.
    pub fn newest(&self) -> Option<Witnessed> {
        *self.newest.borrow()
    }

    /// Takes the word of a leader that has accepted this node's own. A lower watermark counts too: below feature level 6,
    /// an operator may have given up the last changes.
    pub fn take(&self, witnessed: Witnessed) {
        self.newest.send_if_modified(|newest| newest.replace(witnessed) != Some(witnessed));
    }

    /// Writes changed watermarks forever.
    pub async fn run(self: Arc<Self>) {
        let mut newest = self.newest.subscribe();
        let mut stored = self.found;
        for directory in self.directories.iter().cycle() {
            let changed = newest.wait_for(|newest| *newest != stored).await.map(|newest| *newest);
            let Ok(Some(witnessed)) = changed else { return };
            let next = tokio::time::Instant::now() + PAUSE;
            if let Ok(directory) = Arc::clone(directory).try_lock_owned() {
                let writing = tokio::task::spawn_blocking(move || write(&directory, witnessed));
                match tokio::time::timeout_at(next, writing).await {
                    Ok(Ok(Ok(()))) => stored = Some(witnessed),
                    outcome => tracing::debug!(?outcome, "the watermark is not saved yet; will retry"),
                }
            }
            tokio::time::sleep_until(next).await;
        }
    }
}

fn write(directory: &Path, Witnessed { watermark, point }: Witnessed) -> io::Result<()> {
    let stored: Stored = watermark.0.map(|(term, index)| [term.0, index.0].map(u64::to_le_bytes));
    let content = match point {
        None => FILE.encode(&stored)?,
        Some(TimelinePoint { index, term, began }) => FILE_WITH_POINT
            .encode(&(stored, (index.0.to_le_bytes(), term.0.to_le_bytes(), began.as_nanos().to_le_bytes())))?,
    };
    let path = FILE.path(directory);
    match File::options().write(true).open(&path) {
        Ok(file) if file.metadata()?.len() == content.len() as u64 => {
            file.write_all_at(&content, 0)?;
            file.sync_data()
        }
        Ok(_) | Err(_) => holdfast_durable::replace(&path, &content),
    }
}

fn read(directory: &Path) -> Option<Witnessed> {
    let (stored, point) = match FILE_WITH_POINT.decode(&std::fs::read(FILE.path(directory)).ok()?) {
        Some((stored, point)) => (stored, Some(point)),
        None => (FILE.read(directory)?, None),
    };
    let numbers = stored.map(|position| position.map(u64::from_le_bytes));
    let point = point.map(|(index, term, began)| TimelinePoint {
        index: LogIndex(u64::from_le_bytes(index)),
        term: Term(u64::from_le_bytes(term)),
        began: Timestamp::from_nanos(i128::from_le_bytes(began)),
    });
    Some(Witnessed { watermark: Watermark(numbers.map(|[term, index]| (Term(term), LogIndex(index)))), point })
}

/// The watermark in a directory, and when it was written.
pub(crate) fn with_time(directory: &Path) -> Option<(Watermark, Timestamp)> {
    let seconds = FILE.path(directory).metadata().ok()?.mtime();
    Some((read(directory)?.watermark, Timestamp { seconds, nanos: 0 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watermark(index: u64) -> Witnessed {
        let began = Timestamp { seconds: 1_800_000_000, nanos: 7 };
        Witnessed {
            watermark: Watermark([(Term(1), LogIndex(index)), (Term(2), LogIndex(index + 1))]),
            point: Some(TimelinePoint { index: LogIndex(index), term: Term(1), began }),
        }
    }

    #[test]
    fn a_watermark_without_a_point_keeps_the_released_format() {
        let disk = tempfile::tempdir().expect("a directory");
        for (witnessed, magic) in
            [(Witnessed { point: None, ..watermark(5) }, b"HFMARK01"), (watermark(6), b"HFMARK02")]
        {
            write(disk.path(), witnessed).expect("written");
            assert!(std::fs::read(FILE.path(disk.path())).expect("written").starts_with(magic));
            assert_eq!(read(disk.path()), Some(witnessed));
        }
    }

    #[test]
    fn a_start_takes_the_furthest_intact_watermark() {
        let disks = [tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory")];
        let found = || WatermarkFile::open(disks.iter().map(|disk| disk.path().into()).collect()).newest();
        assert_eq!(found(), None);
        for (disk, index) in [(0, 5), (1, 6), (0, 7)] {
            write(disks[disk].path(), watermark(index)).expect("written");
            assert_eq!(found(), Some(watermark(index)));
        }
        let path = FILE.path(disks[0].path());
        let mut bytes = std::fs::read(&path).expect("written");
        *bytes.last_mut().expect("not empty") ^= 1;
        for damaged in [&bytes[..], &bytes[..20], &[&bytes[..], b"more"].concat()] {
            std::fs::write(&path, damaged).expect("damaged");
            assert_eq!(found(), Some(watermark(6)));
        }
        write(disks[0].path(), watermark(8)).expect("written");
        assert_eq!(found(), Some(watermark(8)));
        write(disks[0].path(), watermark(1 << 60)).expect("written");
        assert_eq!(std::fs::read(&path).expect("written").len(), bytes.len(), "its size is fixed");
    }

    #[tokio::test]
    async fn a_failed_write_is_repeated_on_the_next_disk() {
        let disk = tempfile::tempdir().expect("a directory");
        let file = Arc::new(WatermarkFile::open(vec![disk.path().join("away"), disk.path().into()]));
        file.take(watermark(5));
        tokio::spawn(file.run());
        let written = async {
            while read(disk.path()) != Some(watermark(5)) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), written).await.expect("the second disk has it");
    }
}
