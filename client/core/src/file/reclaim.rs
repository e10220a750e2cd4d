//! Before the volume's limit fails a write, the mount's other files release their unused reservations.
//!
//! ```text
//! refused ──▶ all files flush and release ──none has any to spare, or it takes too long──▶ retried, for the last time
//! ```
//! From the refusal until the last answer, no file reserves more than it needs.

use super::queue::Op;
use super::state::File;
use super::table::Files;
use crate::sink::{Sink, Timer};
use holdfast_types::limits::BLOCK_BYTES;
use holdfast_types::{InodeId, Instant};
use std::collections::BTreeSet;
use std::time::Duration;

/// A file that is written without a pause never releases. The mount waits this long for it, and then not for as long.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Reclaim {
    refused: BTreeSet<InodeId>,
    retrying: BTreeSet<InodeId>,
    since: Instant,
    impatient_until: Instant,
}

fn has_spare(file: &File) -> bool {
    let exceeds = |more: u64, less: u64| more.div_ceil(BLOCK_BYTES) > less.div_ceil(BLOCK_BYTES);
    let requested = file.size.requested();
    // A closing file has forgotten its reservation before the service has.
    file.open.is_closing()
        || (file.queue.current() == Some(Op::Reserve) && exceeds(requested.bound, requested.least))
        || (file.size.is_reserved() && exceeds(file.base().size_bound, file.length()))
}

impl Reclaim {
    pub fn is_active(&self) -> bool {
        !self.refused.is_empty() || !self.retrying.is_empty()
    }

    pub fn is_refused(&self, inode: InodeId) -> bool {
        self.refused.contains(&inode)
    }

    /// The file retries even if no other has any to spare now: one may have had when the service decided.
    pub fn on_refused(&mut self, sink: &mut Sink, files: &mut Files, inode: InodeId) {
        if self.refused.is_empty() {
            self.since = sink.now();
            sink.timer_in(PATIENCE, Timer::File(inode));
            files.touch_where(|_| true);
        }
        self.refused.insert(inode);
    }

    /// Makes the answer to the file's next reservation final.
    pub fn retry(&mut self, inode: InodeId) {
        self.retrying.insert(inode);
    }

    /// Returns whether the answer is final.
    pub fn on_answer(&mut self, inode: InodeId) -> bool {
        self.retrying.remove(&inode)
    }

    /// Lets the refused files retry when it is time. `holds_up_log`: other files' requests may wait for this one.
    pub fn advance(&mut self, files: &mut Files, now: Instant, holds_up_log: impl Fn(InodeId) -> bool) {
        let needs_space = |file: &File| file.data.dirty().end() > file.limit() || file.block_view().has_unclaimed();
        self.retrying.retain(|inode| files.get(*inode).is_some_and(needs_space));
        let is_late = now >= self.since + PATIENCE;
        let is_patient = !is_late && now >= self.impatient_until;
        // Such a file only waits for the cluster, and will release.
        let is_held_up = |file: &File| {
            file.size.written_at() <= self.since && (file.queue.current().is_some() || !file.data.is_clean())
        };
        // A refused file gives up its own reservation when it retries.
        let will_release = |file: &File| !self.is_refused(file.inode()) && has_spare(file);
        let may_wait_long = !self.refused.iter().copied().any(holds_up_log);
        let is_awaited = |file: &File| will_release(file) && (is_patient || (may_wait_long && is_held_up(file)));
        if self.refused.is_empty() || files.any_waits(is_awaited) {
            return;
        }
        if is_late {
            self.impatient_until = now + PATIENCE;
        }
        for inode in &self.refused {
            files.touch(*inode);
        }
        self.retrying.append(&mut self.refused);
    }
}
