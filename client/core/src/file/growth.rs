//! Extends a contended file without a write.
//!
//! Setting the size would truncate what another host has appended meanwhile. So the file grows as it does for a write:
//! a reservation keeps other hosts from the end, and a size commit never shrinks the file.

use super::state::File;
use holdfast_types::{Instant, Timestamp};

/// Makes the next size commit reach at least `end`. A sync that begins afterwards waits for that commit.
pub(crate) fn grow(file: &mut File, end: u64, stamp: Timestamp, now: Instant) {
    let leaves_hole = end > file.length() && !file.base().sparse;
    file.size.on_write(stamp, false, leaves_hole, now);
    file.data.extend_to(end);
    file.data.next_number();
}
