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
mod files;
mod held;
mod lost;
mod merge;
mod names;
mod paths;
mod snapshots;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) use tests::found_in;

use crate::error::Applied;
use crate::logical::Logical;
use crate::replica::describe;
use crate::tables::volume;
use crate::txn::decode;
use check::Check;
pub use check::Watch;
pub use files::{files, inode_versions, inodes};
use holdfast_store::{KeyRange, View};
pub use paths::paths;
pub use snapshots::check_snapshots;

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
        check.watch.looked_at(check.looked_at.inodes, check.looked_at.entries);
        Ok(!check.stopped)
    };
    run().map_err(|fail| describe(&fail))
}
