//! How far the mount is with the leader's announcements of file sizes. At most one request or notice is outstanding.

use holdfast_types::LogIndex;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Idle,
    /// A request is in flight, or was refused a moment ago.
    Asking,
    /// The shell is raising the kernel's sizes.
    Raising(LogIndex),
    /// The leader waits for a confirmation, even if the files have been closed.
    Raised,
}

#[derive(Default)]
pub(crate) struct GrowthWatch {
    state: State,
    /// The kernel has the sizes that were announced up to this index.
    seen: LogIndex,
}

impl GrowthWatch {
    /// Returns the index to confirm, if a request is to be sent. `is_needed`: other hosts may extend a file in use.
    pub fn begin_request(&mut self, is_needed: bool) -> Option<LogIndex> {
        let is_due = self.state == State::Raised || (self.state == State::Idle && is_needed);
        is_due.then(|| {
            self.state = State::Asking;
            self.seen
        })
    }

    pub fn on_announced(&mut self, through: LogIndex) {
        self.state = State::Raising(through);
    }

    /// The shell has dealt with an announcement. One from before the mount resumed is ignored.
    pub fn on_raised(&mut self, event: u64) {
        if self.state == State::Raising(LogIndex(event)) {
            // An answer without files names index 0.
            self.state = if event == 0 { State::Idle } else { State::Raised };
            self.seen = self.seen.max(LogIndex(event));
        }
    }

    /// The pause after a refusal is over.
    pub fn on_timer(&mut self) {
        if self.state == State::Asking {
            self.state = State::Idle;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_confirmed_only_after_the_kernel_has_it() {
        let mut watch = GrowthWatch::default();
        assert_eq!(watch.begin_request(false), None);
        assert_eq!(watch.begin_request(true), Some(LogIndex(0)));
        assert_eq!(watch.begin_request(true), None, "one request at a time");
        watch.on_announced(LogIndex(7));
        watch.on_raised(5);
        watch.on_timer();
        assert_eq!(watch.begin_request(true), None);
        watch.on_raised(7);
        assert_eq!(watch.begin_request(false), Some(LogIndex(7)), "the leader waits, though the file was closed");
    }

    #[test]
    fn a_mount_without_files_in_use_stops_asking() {
        let mut watch = GrowthWatch { state: State::Asking, seen: LogIndex(7) };
        watch.on_announced(LogIndex(0));
        watch.on_raised(0);
        assert_eq!(watch.begin_request(false), None);
        assert_eq!(watch.begin_request(true), Some(LogIndex(7)));
    }
}
