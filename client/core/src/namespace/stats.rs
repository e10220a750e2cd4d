//! Whether programs `stat` what they list. A large directory is listed without attributes and leases until they do.
//!
//! There are two signs of it: the kernel asks for attributes after the first page, or lookups follow a plain listing.
//! Once the kernel has the attributes, it gives no sign. So a sign holds for as long as new listings follow.

use super::recent::Recent;
use holdfast_types::{InodeId, Instant};
use std::time::Duration;

/// A sign ends this long after the last listing. As for a walk.
const GAP: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Stats {
    expected_until: Instant,
    /// The directories that were listed without attributes.
    plain: Recent,
}

impl Stats {
    /// Whether a program is likely to `stat` the entries of the next listing.
    pub fn are_expected(&self, now: Instant) -> bool {
        now < self.expected_until
    }

    /// A program uses the attributes of what it lists.
    pub fn on_sign(&mut self, now: Instant) {
        self.expected_until = now + GAP;
    }

    /// A program lists a directory that it has not listed lately.
    pub fn on_new_listing(&mut self, now: Instant) {
        if self.are_expected(now) {
            self.on_sign(now);
        }
    }

    /// The mount asks for a directory's names alone.
    pub fn on_plain_listing(&mut self, directory: InodeId) {
        self.plain.add(directory);
    }

    pub fn is_plain(&self, directory: InodeId) -> bool {
        self.plain.contains(directory)
    }

    /// The mount asks for the attributes of a directory's entries. Returns whether it had listed only their names.
    pub fn take_plain(&mut self, directory: InodeId) -> bool {
        let was_plain = self.is_plain(directory);
        self.plain.remove(directory);
        was_plain
    }

    /// Lookups have made the mount ask for the attributes of a directory's entries.
    pub fn on_lookups(&mut self, directory: InodeId, now: Instant) {
        if self.take_plain(directory) {
            self.on_sign(now);
        }
    }
}
