//! Whether all that a file may lack is a run of whole appends. After a fence, the mount can move those to the file's new
//! end.

use std::collections::VecDeque;

/// What a file's uncommitted writes are.
#[derive(Default)]
pub(crate) enum AppendRun {
    /// This worker has not written to the file, or not only by appending.
    #[default]
    Other,
    /// Appends, with their boundaries from the committed size on. The write buffer bounds their number.
    Appends(VecDeque<u64>),
}

impl AppendRun {
    /// The mount appends `[start, end)` to a file of the `committed` size. `is_first`: no earlier write is uncommitted.
    pub fn on_append(&mut self, start: u64, end: u64, committed: u64, is_first: bool) {
        if is_first && matches!(self, Self::Other) {
            *self = Self::Appends(VecDeque::new());
        }
        let Self::Appends(boundaries) = self else { return };
        if boundaries.back() != Some(&start) {
            boundaries.clear();
            boundaries.push_back(start);
        }
        boundaries.push_back(end);
        while boundaries.front().is_some_and(|boundary| *boundary < committed) {
            boundaries.pop_front();
        }
    }

    /// The mount changes the file's bytes in any other way.
    pub fn on_other_change(&mut self) {
        *self = Self::Other;
    }

    pub fn is_appending(&self) -> bool {
        matches!(self, Self::Appends(_))
    }

    /// Whether one of the latest appends begins or ends at an offset.
    pub fn is_boundary(&self, offset: u64) -> bool {
        matches!(self, Self::Appends(boundaries) if boundaries.binary_search(&offset).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_begins_only_where_no_other_write_is_uncommitted() {
        let mut run = AppendRun::default();
        run.on_append(10, 20, 0, false);
        assert!(!run.is_appending(), "an earlier worker has written the first bytes");
        run.on_append(20, 25, 20, true);
        run.on_append(25, 40, 20, false);
        assert_eq!([10, 20, 25, 30, 40].map(|offset| run.is_boundary(offset)), [false, true, true, false, true]);
        run.on_other_change();
        run.on_append(40, 41, 20, false);
        assert!(!run.is_appending() && !run.is_boundary(40));
    }
}
