//! The files whose asynchronous create or truncation to zero is not committed, and the content that it will commit.
//!
//! ```text
//! Open ──close──▶ Closed ──a round begins──▶ Announcing ──▶ Writing ──▶ Stored ──its batch commits──▶ forgotten
//!   └─ nothing was written, or the operation cannot wait ─▶ forgotten: the operation commits an empty file
//! ```
//! The content is a copy of the file's dirty bytes at `close`. The file keeps them dirty until the batch commits.
//!
//! Invariants:
//! * A file has at most one such operation: a truncation waits until the file's earlier ones are committed.
//! * An operation whose content is not `Stored` yet is not sent, and neither is any later one.
//! * It is sent in one batch with the operations that precede its content: its [span](super::spans).
//! * Content is never given up, because its `close` has returned. What the cluster refuses goes into another round.
//! * Content that a rename *requires* does not change before it is committed.
//! * The journal has the content from the `close` until the operation is sent.

use super::spans::{Span, Spans};
use crate::file::ClosedContent;
use crate::journal::Journal;
use crate::recovery_journal::{JournalRecords, Key, Kind};
use bytes::Bytes;
use holdfast_types::{Generation, InodeId, Instant};
use holdfast_wire::codec::CodecError;
use holdfast_wire::namespace::{AsyncOp, Mutation, RenameMode, Staged};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The longest that an operation waits for its file to be closed. By eye: a program that writes a small file needs far
/// less, also on a busy host. All later operations wait too.
const CLOSE_TIMEOUT_MAX: Duration = Duration::from_millis(500);
/// The time from one round to the next if the cluster refuses content, which takes a fault.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Closed,
    /// The `Stage` request is in flight.
    Announcing,
    Writing {
        generation: Generation,
    },
    /// The content goes into another round after a pause.
    Refused,
    Stored {
        generation: Generation,
    },
}

struct Pending {
    /// The number of the operation.
    number: u64,
    /// Until when the operation waits for the file's `close`.
    close_by: Instant,
    /// The newest operation that has changed the file since its last `close`.
    changed_by: Option<u64>,
    /// `None`: it has not been closed with content.
    content: Option<(ClosedContent, Progress)>,
    /// A later operation sets its mtime, and so overrides the one that this one commits.
    has_set_mtime: bool,
    /// The operation has left with its stored content.
    is_sent: bool,
    /// A later rename replaces another file with this one.
    is_required: bool,
}

/// What an operation needs before it is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Nothing,
    /// The next round.
    Round,
    /// The end of the round in flight.
    Storage,
    /// The file's last `close`, or this time.
    Close(Instant),
}

#[derive(Default)]
pub(crate) struct Staging {
    files: BTreeMap<InodeId, Pending>,
    /// The size of all content.
    bytes: u64,
    /// The number of files that are `Closed`, of those in the round, and of the `Stored` ones.
    closed: usize,
    in_round: usize,
    stored: usize,
    spans: Spans,
    /// When the content that the last round could not store goes into another.
    retry_at: Option<Instant>,
    /// The content that an ended session had not committed, until its replay begins.
    left_over: BTreeMap<InodeId, ClosedContent>,
}

impl Staging {
    /// Keeps only the content. A replay has no other copy of a file that was closed and then removed or replaced.
    pub fn after_session(self) -> Self {
        let contents = self.files.into_iter().filter_map(|(inode, file)| Some((inode, file.content?.0)));
        Self { left_over: self.left_over.into_iter().chain(contents).collect(), ..Self::default() }
    }

    pub fn take_left_over(&mut self) -> BTreeMap<InodeId, ClosedContent> {
        std::mem::take(&mut self.left_over)
    }

    /// Takes over the content that the previous worker had not committed. It is written again.
    pub fn restore(journaled: &JournalRecords, now: Instant) -> Result<Self, CodecError> {
        let mut staging = Self::default();
        let renamed = renamed_files(journaled)?;
        for (Key(_, inode, _), value) in journaled.of(Kind::Staged) {
            let content = ClosedContent { pieces: value.data.clone(), number: 0, mtime: value.read()? };
            staging.bytes += content.size();
            staging.closed += 1;
            let file = Pending {
                number: 0,
                close_by: now,
                changed_by: None,
                content: Some((content, Progress::Closed)),
                has_set_mtime: true,
                is_sent: false,
                is_required: renamed.contains(&InodeId(*inode)),
            };
            staging.files.insert(InodeId(*inode), file);
        }
        // The journal does not say when a file was closed. Its content at least keeps the file's own attributes.
        for (Key(_, number, _), value) in journaled.of(Kind::AsyncOp) {
            let change: AsyncOp = value.read()?;
            if let Some(file) = change.empties().and_then(|inode| staging.files.get_mut(&inode)) {
                file.number = *number;
            } else if let Some(file) = change.mutation.altered_inode().and_then(|inode| staging.files.get(&inode)) {
                let span = staging.spans.joined(Span { first: file.number, last: *number, close_by: now });
                if file.number > 0 && span.fits_batch() {
                    staging.spans.insert(span);
                }
            }
        }
        Ok(staging)
    }

    /// The asynchronous operation `number` has created or emptied a file that is open for writing.
    pub fn on_emptied(&mut self, inode: InodeId, number: u64, now: Instant, writeback_delay: Duration) {
        // The writes cannot leave before the operation, and must within the delay.
        let close_by = now + CLOSE_TIMEOUT_MAX.min(writeback_delay / 2);
        let file = Pending {
            number,
            close_by,
            changed_by: None,
            content: None,
            has_set_mtime: false,
            is_sent: false,
            is_required: false,
        };
        let earlier = self.files.insert(inode, file);
        assert!(earlier.is_none(), "{inode} is emptied by two uncommitted operations");
    }

    /// The operation `number` changes a file.
    pub fn on_changed(&mut self, inode: InodeId, number: u64) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.changed_by = Some(number);
        }
    }

    pub fn on_mtime_set(&mut self, inode: InodeId) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.has_set_mtime = true;
        }
    }

    pub fn has_set_mtime(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| file.has_set_mtime)
    }

    /// A rename is about to replace another file with this one.
    pub fn require(&mut self, inode: InodeId) {
        self.files.entry(inode).and_modify(|file| file.is_required = true);
    }

    pub fn is_required(&self, inode: InodeId) -> bool {
        self.files.get(&inode).is_some_and(|file| file.is_required)
    }

    pub fn has_content(&self) -> bool {
        self.bytes > 0
    }

    /// How many files have content that no round has taken.
    pub fn closed(&self) -> usize {
        self.closed
    }

    // ---- closing ----

    /// Whether a file's operation will commit its writes up to `number`.
    pub fn covers(&self, inode: InodeId, number: u64) -> bool {
        let content = self.files.get(&inode).and_then(|file| file.content.as_ref());
        content.is_some_and(|(content, _)| content.number == number)
    }

    /// Whether a file's operation can still take content of this size, with at most `bytes_max` staged in all.
    pub fn accepts(&self, inode: InodeId, size: u64, bytes_max: u64) -> bool {
        let is_unsent = |file: &Pending| matches!(file.content, None | Some((_, Progress::Closed)));
        self.files.get(&inode).is_some_and(is_unsent) && self.bytes + size <= bytes_max
    }

    /// The operations that would have to commit at once if a file were closed now, unless that is arranged already.
    /// `written_behind`: the newest operation before the file's last write, if that is not staged yet.
    pub fn next_span(&self, inode: InodeId, written_behind: Option<u64>) -> Option<Span> {
        let file = self.files.get(&inode)?;
        let last = file.changed_by.max(written_behind)?.max(file.number);
        Some(self.spans.joined(Span { first: file.number, last, close_by: file.close_by }))
    }

    /// Arranges a file's [`Self::next_span`]. Returns false if its operation has left, or one batch is too small.
    pub fn extend_span(&mut self, inode: InodeId, span: Span) -> bool {
        let Some(file) = self.files.get_mut(&inode).filter(|file| !file.is_sent && span.fits_batch()) else {
            return false;
        };
        file.changed_by = None;
        self.spans.insert(span);
        true
    }

    pub fn span_around(&self, number: u64) -> Option<Span> {
        self.spans.around(number)
    }

    pub fn spans(&self) -> impl Iterator<Item = Span> {
        self.spans.iter()
    }

    /// Replaces the content of a file that [`Self::accepts`] it.
    pub fn on_closed(&mut self, inode: InodeId, content: ClosedContent, journal: &mut Journal) {
        let file = self.files.get_mut(&inode).expect("it accepts content");
        journal.put_with_data(Key(Kind::Staged, inode.0, 0), &content.mtime, &content.pieces);
        self.bytes += content.size();
        if let Some((earlier, progress)) = file.content.replace((content, Progress::Closed)) {
            assert_eq!(progress, Progress::Closed, "the content of {inode} changes while it is staged");
            self.bytes -= earlier.size();
        } else {
            self.closed += 1;
        }
    }

    // ---- rounds ----

    pub fn is_in_round(&self) -> bool {
        self.in_round > 0
    }

    pub fn has_stored(&self) -> bool {
        self.stored > 0
    }

    /// What a file's operation waits for. `may_write`: the file is open, and the operations from this number on may wait
    /// for its writes.
    pub fn wait_of(&self, inode: InodeId, now: Instant, may_write: impl Fn(u64) -> bool) -> Wait {
        let Some(file) = self.files.get(&inode) else { return Wait::Nothing };
        let progress = file.content.as_ref().map(|(_, progress)| *progress);
        if matches!(progress, None | Some(Progress::Closed)) && !file.is_required {
            let Span { first, close_by, .. } =
                self.spans.joined(Span { first: file.number, last: file.number, close_by: file.close_by });
            if now < close_by && may_write(first) {
                return Wait::Close(close_by);
            }
        }
        match progress {
            None | Some(Progress::Stored { .. }) => Wait::Nothing,
            Some(Progress::Closed) => Wait::Round,
            Some(Progress::Announcing | Progress::Writing { .. } | Progress::Refused) => Wait::Storage,
        }
    }

    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.files.keys().copied()
    }

    /// The `Stage` request for these files is sent.
    pub fn begin_round(&mut self, inodes: &[InodeId]) {
        self.retry_at = None;
        for inode in inodes {
            self.advance(*inode, Progress::Announcing);
        }
    }

    /// The leader has answered `Stage`. Returns when [`Self::retry_refused`] may have work.
    pub fn on_announced(&mut self, now: Instant) -> Instant {
        *self.retry_at.insert(now + RETRY_PAUSE)
    }

    /// Puts refused content into the next round, once the pause is over. Returns when to call it again.
    pub fn retry_refused(&mut self, now: Instant) -> Option<Instant> {
        self.retry_at.take_if(|at| *at <= now)?;
        let is_refused = |inode: &InodeId| self.progress(*inode) == Some(Progress::Refused);
        for inode in self.inodes().filter(is_refused).collect::<Vec<_>>() {
            self.advance(inode, Progress::Closed);
        }
        self.retry_at = self.is_in_round().then(|| now + RETRY_PAUSE);
        self.retry_at
    }

    fn progress(&self, inode: InodeId) -> Option<Progress> {
        self.files.get(&inode)?.content.as_ref().map(|(_, progress)| *progress)
    }

    /// The leader or storage has refused a file of the round.
    pub fn on_refused(&mut self, inode: InodeId) {
        self.advance(inode, Progress::Refused);
    }

    /// The leader has recorded a file of the round. Returns the bytes to write.
    pub fn begin_write(&mut self, inode: InodeId, generation: Generation) -> Option<Vec<Bytes>> {
        self.advance(inode, Progress::Writing { generation }).map(|content| content.pieces.clone())
    }

    /// Storage has answered the write to a generation.
    pub fn on_written(&mut self, inode: InodeId, written: Generation, is_stored: bool) {
        if self.progress(inode) != Some(Progress::Writing { generation: written }) {
            return;
        }
        if is_stored {
            self.advance(inode, Progress::Stored { generation: written });
        } else {
            self.on_refused(inode);
        }
    }

    /// Storage may have lost content. That of the operations which have not left goes into another round.
    pub fn on_storage_lost(&mut self) {
        let is_due = |inode: &InodeId| !self.files[inode].is_sent && self.stored(*inode).is_some();
        for inode in self.inodes().filter(is_due).collect::<Vec<_>>() {
            self.advance(inode, Progress::Closed);
        }
    }

    fn advance(&mut self, inode: InodeId, next: Progress) -> Option<&ClosedContent> {
        let (_, progress) = self.files.get_mut(&inode)?.content.as_mut()?;
        let before = std::mem::replace(progress, next);
        *self.counter(before) -= 1;
        *self.counter(next) += 1;
        self.files[&inode].content.as_ref().map(|(content, _)| content)
    }

    fn counter(&mut self, progress: Progress) -> &mut usize {
        match progress {
            Progress::Closed => &mut self.closed,
            Progress::Announcing | Progress::Writing { .. } | Progress::Refused => &mut self.in_round,
            Progress::Stored { .. } => &mut self.stored,
        }
    }

    // ---- committing ----

    fn stored(&self, inode: InodeId) -> Option<Staged> {
        let (content, Progress::Stored { generation }) = self.files.get(&inode)?.content.as_ref()? else { return None };
        Some(Staged { generation: *generation, size: content.size(), mtime: content.mtime })
    }

    /// A file's operation is being sent. Returns the content that it commits.
    pub fn on_sent(&mut self, inode: InodeId, journal: &mut Journal) -> Option<Staged> {
        let stored = self.stored(inode);
        match stored {
            Some(_) => {
                journal.remove(Key(Kind::Staged, inode.0, 0));
                self.files.entry(inode).and_modify(|file| file.is_sent = true);
            }
            None => {
                let content = self.files.remove(&inode).and_then(|file| file.content);
                assert!(content.is_none(), "{inode} is committed without its content");
            }
        }
        stored
    }

    /// The operations before a number are sent.
    pub fn on_batch_sent(&mut self, number: u64) {
        self.spans.on_sent(number);
    }

    /// A file's operation is committed. Returns its content. The `mtime` is `None` if the file has another by now.
    pub fn on_committed(&mut self, inode: InodeId) -> Option<(Staged, ClosedContent)> {
        let stored = self.stored(inode)?;
        let mtime = stored.mtime.filter(|_| !self.files[&inode].has_set_mtime);
        Some((Staged { mtime, ..stored }, self.remove(inode)?))
    }

    fn remove(&mut self, inode: InodeId) -> Option<ClosedContent> {
        let (content, progress) = self.files.remove(&inode)?.content?;
        self.bytes -= content.size();
        *self.counter(progress) -= 1;
        Some(content)
    }

    /// See [`crate::invariants`].
    pub fn check(&self) {
        let contents = || self.files.values().filter_map(|file| file.content.as_ref());
        let count = |matches: fn(&Progress) -> bool| contents().filter(|(_, progress)| matches(progress)).count();
        assert_eq!(self.bytes, contents().map(|(content, _)| content.size()).sum::<u64>(), "staged bytes are counted");
        assert_eq!(self.closed, count(|progress| *progress == Progress::Closed));
        assert_eq!(self.stored, count(|progress| matches!(progress, Progress::Stored { .. })));
        assert_eq!(self.closed + self.in_round + self.stored, contents().count());
        for (inode, file) in &self.files {
            assert!(
                !file.is_sent || self.stored(*inode).is_some(),
                "{inode} is committed before its content is stored"
            );
        }
        assert!(self.spans().is_sorted_by(|first, second| first.last < second.first), "spans overlap");
    }
}

/// The new files that a journaled rename may put in the place of others.
fn renamed_files(journaled: &JournalRecords) -> Result<BTreeSet<InodeId>, CodecError> {
    let mut created = BTreeMap::new();
    let mut renamed = BTreeSet::new();
    for (_, value) in journaled.of(Kind::AsyncOp) {
        let AsyncOp { inode, mutation, .. } = value.read()?;
        match mutation {
            Mutation::Create { parent, name, .. } => created.entry((parent, name)).or_insert_with(Vec::new).push(inode),
            Mutation::Rename { from_parent, from_name, mode: RenameMode::Replace, .. } => {
                renamed.extend(created.remove(&(from_parent, from_name)).unwrap_or_default());
            }
            _ => {}
        }
    }
    Ok(renamed)
}
