//! The ballast: a file without content that keeps space for the index, in case another program fills the file system.
//!
//! * It counts as free space. The store gives it up as soon as it needs that space, and takes it again once there is room.
//! * It goes in parts at first, because a program that is still writing takes whatever is released.
//! * Nothing depends on it for safety. So it is never synced, and its errors are left for the next write to report.

use holdfast_journal::{Disk, DiskFile};
use holdfast_types::size::MIB;

const NAME: &str = "ballast";
/// The space that the index needs for a few batches.
const CUSHION_BYTES: u64 = MIB;
/// The number of parts in which the ballast is released.
const PARTS: u64 = 4;

pub(crate) struct Ballast<D: Disk> {
    disk: D,
    /// Its full size.
    bytes_max: u64,
    /// Its length, and the space that it takes. They differ on a file system that cannot reserve.
    length: u64,
    held: u64,
    /// The last tick found the file system nearly full.
    was_short: bool,
}

impl<D: Disk> Ballast<D> {
    /// Finds the ballast of an earlier process, and releases it if the file system is nearly full.
    pub fn open(disk: D, bytes_max: u64) -> Self {
        let mut ballast = Self { disk, bytes_max, length: 0, held: 0, was_short: false };
        ballast.measure();
        ballast.make_room(bytes_max / 2);
        ballast
    }

    /// The space that releasing it would free.
    pub fn held(&self) -> u64 {
        self.held
    }

    /// Releases parts until the file system has room for `bytes` and for the index, or none is left.
    pub fn make_room(&mut self, bytes: u64) {
        for _ in 0..PARTS {
            if self.held == 0 || self.available().is_none_or(|available| available >= bytes + CUSHION_BYTES) {
                return;
            }
            self.resize(self.length.saturating_sub(self.bytes_max.div_ceil(PARTS)));
        }
    }

    /// Releases everything if the file system stays nearly full, and takes it back once that leaves enough.
    pub fn tick(&mut self) {
        let Some(available) = self.available() else { return };
        let is_short = available < self.bytes_max / 2;
        if is_short && self.was_short && self.length > 0 {
            self.resize(0);
        } else if self.length < self.bytes_max && available + self.length >= self.bytes_max / 4 * 7 {
            self.resize(self.bytes_max);
        }
        self.was_short = is_short;
    }

    fn available(&self) -> Option<u64> {
        self.disk.space().ok().map(|space| space.available)
    }

    fn resize(&mut self, length: u64) {
        let file = self.disk.open(NAME).or_else(|_| self.disk.create(NAME));
        let _ = file.and_then(|file| if length < self.length { file.set_len(length) } else { file.allocate(length) });
        self.measure();
    }

    fn measure(&mut self) {
        let sizes = self.disk.open(NAME).and_then(|file| Ok((file.bytes_len()?, file.bytes_allocated()?)));
        if let Ok((length, allocated)) = sizes {
            self.length = length;
            self.held = allocated.min(length);
        }
    }
}
