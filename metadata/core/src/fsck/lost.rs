//! Reports the files that a metadata restore has marked as lost, each with its volume and one of its paths.

use super::check::{At, Check};
use super::paths;
use crate::error::Applied;
use crate::tables::inode::InodeRow;
use holdfast_wire::admin::FoundPaths;
use holdfast_wire::lost_tail::LostFile;
use std::collections::BTreeMap;

/// The files that are reported with a path. A check keeps no more findings than this.
const NAMED_MAX: usize = 1000;

/// The lost files that wait for their paths, each with the offset from which it is lost and its size.
#[derive(Default)]
pub(super) struct Lost(BTreeMap<At, (u64, u64)>);

impl Lost {
    pub(super) fn look_at(&mut self, check: &mut Check<'_>, at: At, row: &InodeRow) -> Applied<()> {
        let Some(from) = row.lost_from() else { return Ok(()) };
        if self.0.len() == NAMED_MAX {
            self.report(check)?;
        }
        self.0.insert(at, (from, row.size));
        Ok(())
    }

    /// Reports the files that were collected.
    pub(super) fn report(&mut self, check: &mut Check<'_>) -> Applied<()> {
        let files: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
        for of_volume in files.chunk_by(|a, b| a.0.0 == b.0.0) {
            let volume = of_volume[0].0.0;
            let inodes = of_volume.iter().map(|((_, inode), _)| *inode).collect();
            let found = if check.lost_reported < NAMED_MAX {
                paths::search(check.view, volume, inodes, None, || check.goes_on(0, 1))?
            } else {
                FoundPaths::default()
            };
            let paths: BTreeMap<_, _> = found.texts().collect();
            let name = check.volumes.get(&volume).map_or_else(|| volume.to_string(), |row| row.record.name.clone());
            for ((_, inode), (from, size)) in of_volume {
                check.lost_reported += 1;
                let path = paths.get(inode).cloned().unwrap_or_else(|| inode.to_string());
                check.found(LostFile::new(&name, &path, *from, *size).to_finding());
            }
        }
        Ok(())
    }
}
