//! Checks a live shard's namespace for `holdfast admin fsck`, from one snapshot and in bounded memory.
//!
//! [`crate::invariants`] runs the same checks on small tables in memory, and shares no code with this module. A test
//! runs both on the same damaged tables.
//!
//! ```text
//! tables ordered by (volume, inode)                        checks across inodes
//! inodes ─┐
//! entries ┼─ one merged pass, inode by inode ──▶ findings   names of each inode ──▶ 65,536 sums, which must all be 0
//! …       ┘                                                 a sum that is not 0 ──▶ its inodes are checked one by one
//! ```
//!
//! * There are no false positives, because everything is read from one snapshot at one applied index.
//! * Two sets of names with equal sums count as equal. The sums use a 64-bit hash.
//! * An undecodable row is a finding. An unreadable table ends the check with an error.

mod check;
mod merge;
mod names;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::found_in;

use crate::error::Applied;
use crate::logical::Logical;
use crate::replica::describe;
use crate::tables::inode::{self, InodeRow};
use crate::tables::purge;
use crate::tables::volume::{self, DroppedRow};
use crate::tables::{Key, number_at};
use crate::txn::decode;
pub use check::Watch;
use check::{Check, get};
use holdfast_store::{KeyRange, View};
use holdfast_types::{InodeId, VolumeId};
use holdfast_wire::admin::{InodeFacts, WholeFile};
use holdfast_wire::namespace::FileKind;
use std::ops::Bound;

/// The number of inodes according to the volumes' totals, for progress reports.
///
/// # Errors
/// A message if the table cannot be read.
pub fn inodes_expected(view: &dyn View) -> Result<u64, String> {
    let sum = || -> Applied<u64> {
        let mut total = 0;
        for pair in view.range(KeyRange::prefix(vec![volume::VOLUME])) {
            let (key, value) = pair?;
            total += decode::<volume::VolumeRow>(&key, &value).map_or(0, |row| row.inodes_used);
        }
        Ok(total)
    };
    sum().map_err(|fail| describe(&fail))
}

/// Checks the table of shard 1, or a snapshot of it. Returns false if the check was cancelled.
///
/// # Errors
/// A message if the table cannot be read. Earlier findings have already been reported.
pub fn check_volumes(view: &dyn View, watch: &mut dyn Watch) -> Result<bool, String> {
    let mut run = || -> Applied<bool> {
        let view = Logical::new(view)?;
        let mut check = Check::new(&view, watch)?;
        let names = match merge::run(&mut check)? {
            Some(names) => names,
            None => return Ok(false),
        };
        names::find(&mut check, &names)?;
        merge::by_session(&mut check)?;
        let (inodes, entries) = check.looked_at;
        check.watch.looked_at(inodes, entries);
        Ok(!check.stopped)
    };
    run().map_err(|fail| describe(&fail))
}

/// The facts that a chunk check needs about the given inodes.
///
/// # Errors
/// A message if the table cannot be read.
pub fn inodes(view: &dyn View, wanted: &[(VolumeId, InodeId)]) -> Result<Vec<InodeFacts>, String> {
    let one = |&(volume, number): &(VolumeId, InodeId)| -> Applied<InodeFacts> {
        let row: Option<InodeRow> = get(view, &inode::key(volume, number))?;
        let dropped: Option<DroppedRow> = get(view, &volume::dropped(volume))?;
        let mut purging = Vec::new();
        for pair in view.range(KeyRange::prefix(Key::of(purge::PURGE).number(volume.0).number(number.0).done())) {
            purging.push(purge::purge_of(&pair?.0).2);
        }
        let whole = row.as_ref().map_or(0, whole);
        let content = row.map(|row| (row.generation, row.end()));
        Ok(InodeFacts { content, purging, volume_gone: dropped.is_some_and(|row| row != DroppedRow::Done), whole })
    };
    wanted.iter().map(one).collect::<Applied<_>>().map_err(|fail| describe(&fail))
}

/// The size of a file without holes, or 0 for any other inode.
fn whole(row: &InodeRow) -> u64 {
    if row.kind == FileKind::File && !row.sparse { row.size } else { 0 }
}

/// The files without holes among the next `limit` inodes, and the position to resume from.
///
/// # Errors
/// A message if the table cannot be read.
#[allow(clippy::type_complexity, reason = "a single reply, destructured immediately")]
pub fn files(
    view: &dyn View,
    (volume, after): (VolumeId, InodeId),
    limit: u32,
) -> Result<(Vec<WholeFile>, Option<(VolumeId, InodeId)>), String> {
    let run = || -> Applied<_> {
        let mut files = Vec::new();
        let mut dropped = (VolumeId(0), false);
        let start = Bound::Excluded(inode::key(volume, after).into());
        let end = KeyRange::prefix(vec![inode::INODE]).end;
        for (number, pair) in view.range(KeyRange { start, end }).enumerate() {
            let (key, value) = pair?;
            let row: InodeRow = decode(&key, &value)?;
            let (volume, inode) = (VolumeId(number_at(&key, 0)), InodeId(number_at(&key, 1)));
            if volume != dropped.0 {
                dropped = (volume, get::<DroppedRow>(view, &volume::dropped(volume))?.is_some());
            }
            let size = whole(&row);
            if size > 0 && !dropped.1 {
                files.push(WholeFile { volume, inode, generation: row.generation, size });
            }
            if number + 1 >= limit as usize {
                return Ok((files, Some((volume, inode))));
            }
        }
        Ok((files, None))
    };
    run().map_err(|fail| describe(&fail))
}
