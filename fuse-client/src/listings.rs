//! Bounds each pass over an open directory, so that the pass ends even if its reader keeps adding names.
//!
//! A new name gets a position after all others, so the entries that exist when a pass begins come first. A pass
//! therefore ends after as many entries as the directory had then. It returns every entry that exists throughout. It
//! returns a newer entry only in place of one that was removed before the pass reached it. POSIX leaves open whether
//! newer entries are returned.

use foldhash::HashMap;
use parking_lot::Mutex;

/// One pass over a directory.
#[derive(Clone, Copy, Debug)]
pub struct Listing {
    /// The furthest position so far. Entries up to it may be asked for again, and do not count twice.
    reached: u64,
    /// Entries beyond it that may still be returned.
    left: u64,
}

impl Listing {
    /// A pass that begins at `position` in a directory with `entries` entries.
    pub fn new(position: u64, entries: u64) -> Self {
        Self { reached: position, left: entries }
    }

    /// Whether nothing is returned after this position.
    pub fn ends_at(&self, position: u64) -> bool {
        self.left == 0 && position >= self.reached
    }

    /// The pass after the entry at `position` is returned; `None` if the entry lies beyond its end.
    pub fn with(self, position: u64) -> Option<Self> {
        if position <= self.reached {
            return Some(self);
        }
        Some(Self { reached: position, left: self.left.checked_sub(1)? })
    }
}

/// The current pass of each open directory, by handle.
#[derive(Debug, Default)]
pub struct Listings(Mutex<HashMap<u64, Listing>>);

impl Listings {
    /// The pass of a handle, if it has begun one.
    pub fn get(&self, handle: u64) -> Option<Listing> {
        self.0.lock().get(&handle).copied()
    }

    /// Records the progress of a pass.
    pub fn put(&self, handle: u64, listing: Listing) {
        // An older worker gave handle 0 to every directory. A pass through that handle is not bounded.
        if handle != 0 {
            self.0.lock().insert(handle, listing);
        }
    }

    /// Forgets the pass of a closed directory.
    pub fn remove(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_ends_after_its_entries_and_repeated_ones_do_not_count() {
        let pass = [3, 7, 3, 7, 9].into_iter().try_fold(Listing::new(0, 3), Listing::with).expect("three entries");
        assert!(pass.with(10).is_none() && pass.with(7).is_some());
        assert_eq!([7, 9].map(|position| pass.ends_at(position)), [false, true]);
    }
}
