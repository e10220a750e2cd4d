//! The boundaries of the appends that a turn has buffered.
//!
//! A flush may end within an append. If the size were committed there and the host died, other hosts would go on
//! appending after half a record.

use std::collections::VecDeque;

/// The write buffer bounds their number, and so does the write-back delay.
#[derive(Default)]
pub(crate) struct AppendEnds(VecDeque<u64>);

impl AppendEnds {
    /// Adds an append to a file whose `committed` size covers some of the earlier ones.
    pub fn add(&mut self, start: u64, end: u64, committed: u64) {
        // Appends beyond the start were refused.
        self.0.truncate(self.0.partition_point(|boundary| *boundary < start));
        self.0.push_back(start);
        while self.0.get(1).is_some_and(|next| *next <= committed) {
            self.0.pop_front();
        }
        self.0.push_back(end);
    }

    /// Forgets the boundaries, because other changes than appends follow.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The largest size up to this one that cuts no append.
    pub(super) fn whole_within(&self, size: u64) -> u64 {
        match self.0.partition_point(|boundary| *boundary <= size) {
            0 => size,
            all if all == self.0.len() => size,
            below => self.0[below - 1],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_within_an_append_falls_back_to_its_start() {
        let mut ends = AppendEnds::default();
        ends.add(100, 110, 100);
        ends.add(110, 130, 100);
        assert_eq!([50, 105, 110, 129, 130, 200].map(|size| ends.whole_within(size)), [50, 100, 110, 110, 130, 200]);
        ends.add(130, 140, 130);
        assert_eq!(ends.0, [130, 140]);
    }
}
