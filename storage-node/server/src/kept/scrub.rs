//! Stores each group's last scrub time and result beside its data, so a restart neither forgets nor postpones a scrub.
//!
//! It is best effort: a failed write only makes a scrub repeat sooner, and a corrupt file counts as empty. There is one
//! row of a few dozen bytes for each group that the disk has ever held.

use crate::clock::civil_seconds;
use crate::kept::{Format, KeptFile};
use holdfast_storage_core::Scrubbed;
use holdfast_types::{DiskId, GroupId};
use holdfast_wire::group::ScrubResult;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

const FILE: KeptFile<ScrubRecord> = KeptFile::new(".scrubs.toml", Format::Toml);
/// Rows that are read back: far more groups than a disk is meant to have.
const ROWS_MAX: usize = 65_536;

/// The file's content.
#[derive(Default, Serialize, Deserialize)]
struct ScrubRecord {
    #[serde(default)]
    scrubs: Vec<Row>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Row {
    group: u32,
    /// Unix time at which the last scrub ended. For a group never scrubbed, one interval before its first scrub is due.
    at: u64,
    /// None: never scrubbed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    result: Option<ScrubResult>,
}

/// One file per disk.
pub(crate) struct ScrubFile {
    directories: BTreeMap<DiskId, PathBuf>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rows: BTreeMap<(DiskId, GroupId), Row>,
    changed: BTreeSet<DiskId>,
}

impl ScrubFile {
    /// Reads what is there.
    pub fn open(directories: BTreeMap<DiskId, PathBuf>) -> Self {
        let mut rows = BTreeMap::new();
        for (disk, directory) in &directories {
            for row in FILE.read(directory).unwrap_or_default().scrubs.into_iter().take(ROWS_MAX) {
                rows.insert((*disk, GroupId(row.group)), row);
            }
        }
        Self { directories, state: Mutex::new(State { rows, ..State::default() }) }
    }

    /// The stored records, for starting the core.
    pub fn kept(&self) -> Vec<Scrubbed> {
        let now = civil_seconds();
        let one = |(&(disk, group), row): (&(DiskId, GroupId), &Row)| {
            // If the wall clock was set back, the age is zero.
            let age = Duration::from_secs(now.saturating_sub(row.at));
            Scrubbed { disk, group, age, result: row.result }
        };
        self.state.lock().rows.iter().map(one).collect()
    }

    /// Records a scrub for the next flush.
    pub fn note(&self, scrubbed: &Scrubbed) {
        let Scrubbed { disk, group, age, result } = *scrubbed;
        let at = civil_seconds().saturating_sub(age.as_secs());
        let mut state = self.state.lock();
        state.rows.insert((disk, group), Row { group: group.0, at, result });
        state.changed.insert(disk);
    }

    /// Whether a flush would write anything.
    pub fn has_changed(&self) -> bool {
        !self.state.lock().changed.is_empty()
    }

    /// Atomically rewrites the files that have changed.
    pub fn flush(&self) {
        let changed = std::mem::take(&mut self.state.lock().changed);
        for disk in changed {
            let Some(directory) = self.directories.get(&disk) else { continue };
            let scrubs =
                self.state.lock().rows.iter().filter(|((of, _), _)| *of == disk).map(|(_, row)| *row).collect();
            FILE.save(directory, &ScrubRecord { scrubs });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_times_survive_a_restart_and_a_damaged_file_is_ignored() {
        let directory = tempfile::tempdir().expect("a directory");
        let disks = || BTreeMap::from([(DiskId(0), directory.path().to_path_buf())]);
        let file = ScrubFile::open(disks());
        assert_eq!(file.kept(), []);
        let result = Some(ScrubResult { chunks: 3, bytes: 5, bad: 2, repaired: 1, different: 1, equalized: 0 });
        let hour = Duration::from_secs(3600);
        let disk = DiskId(0);
        file.note(&Scrubbed { disk, group: GroupId(7), age: hour, result: None });
        file.note(&Scrubbed { disk, group: GroupId(9), age: Duration::ZERO, result });
        file.flush();
        let kept = ScrubFile::open(disks()).kept();
        assert_eq!((kept.len(), kept[0].group, kept[0].result), (2, GroupId(7), None));
        assert!(kept[0].age >= hour && kept[0].age < 2 * hour, "{:?}", kept[0].age);
        assert_eq!((kept[1].group, kept[1].result), (GroupId(9), result));
        std::fs::write(FILE.path(directory.path()), "scrubs = 1").expect("written");
        assert_eq!(ScrubFile::open(disks()).kept(), []);
    }
}
