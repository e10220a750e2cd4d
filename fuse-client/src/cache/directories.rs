//! The listings that the kernel caches (`FOPEN_CACHE_DIR`).
//!
//! The kernel collects the entries that it reads in the directory's pages, and uses them once it has seen the end. It
//! discards them itself after a local change, after a change of the mtime, and when a page is missing.
//!
//! Invariants:
//! * A listing is complete in the kernel only if one lease covered all its entries. Otherwise the mount drops the pages
//!   before it reports the end.
//! * A new handle keeps a listing no longer than the names that came with it. After that, one `READDIRPLUS` is cheaper
//!   than a lookup for each entry.

use foldhash::HashMap;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

#[derive(Clone, Copy)]
enum Listing {
    /// All entries were read under the current lease. A new handle may keep them until then, if no rename between
    /// directories has followed the one with this number: it may have changed `..`.
    Leased { until: Instant, renames: u64 },
    /// Some entries were read without it.
    Mixed,
}

#[derive(Default)]
struct Table {
    listings: HashMap<InodeId, Listing>,
    renames: u64,
}

/// The directories of which the kernel may have entries. The size is bounded by the kernel's inodes.
#[derive(Default)]
pub struct Directories(Mutex<Table>);

impl Directories {
    /// Whether a new handle may use the cached listing.
    pub fn may_keep(&self, directory: InodeId) -> bool {
        let table = self.0.lock();
        let is_fresh = |until, renames| Instant::now() < until && renames == table.renames;
        matches!(table.listings.get(&directory), Some(Listing::Leased { until, renames }) if is_fresh(*until, *renames))
    }

    /// Records that a caching handle reads from the start, under a lease that lasts for `valid`.
    pub fn begins(&self, directory: InodeId, valid: Duration) {
        let mut table = self.0.lock();
        let is_mixed = valid.is_zero() || matches!(table.listings.get(&directory), Some(Listing::Mixed));
        let leased = Listing::Leased { until: Instant::now() + valid, renames: table.renames };
        table.listings.insert(directory, if is_mixed { Listing::Mixed } else { leased });
    }

    /// Records that a caching handle reads on.
    pub fn continues(&self, directory: InodeId) {
        self.0.lock().listings.entry(directory).or_insert(Listing::Mixed);
    }

    /// Records that a caching handle has reached the end. Returns whether the caller must drop the pages first.
    pub fn ends(&self, directory: InodeId) -> bool {
        let mut table = self.0.lock();
        let is_leased = matches!(table.listings.get(&directory), Some(Listing::Leased { .. }));
        if !is_leased {
            table.listings.remove(&directory);
        }
        !is_leased
    }

    /// Records a local change. The kernel notices it only in a pass from the start, and only if the call succeeds.
    pub fn changes(&self, directory: InodeId) {
        if let Some(Listing::Leased { until, .. }) = self.0.lock().listings.get_mut(&directory) {
            *until = Instant::now();
        }
    }

    /// Records a local rename between two directories.
    pub fn renames_across(&self) {
        self.0.lock().renames += 1;
    }

    /// Forgets a listing. Returns whether the kernel may have entries, which the caller must drop.
    pub fn take(&self, directory: InodeId) -> bool {
        self.0.lock().listings.remove(&directory).is_some()
    }

    /// Like [`Self::take`], for all directories.
    pub fn take_all(&self) -> Vec<InodeId> {
        std::mem::take(&mut self.0.lock().listings).into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: InodeId = InodeId(7);
    const TTL: Duration = Duration::from_secs(1000);

    #[test]
    fn only_a_pass_under_one_lease_is_kept() {
        let directories = Directories::default();
        directories.begins(A, TTL);
        directories.continues(A);
        assert!(!directories.ends(A) && directories.may_keep(A));
        directories.renames_across();
        assert!(!directories.may_keep(A));
        assert!(directories.take(A), "recalled during a pass");
        directories.continues(A);
        directories.begins(A, TTL);
        assert!(!directories.may_keep(A) && directories.ends(A));
        directories.begins(A, Duration::ZERO);
        assert!(directories.ends(A));
    }
}
