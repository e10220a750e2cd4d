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
//! * Content that a rename *requires* is never given up, because an empty file would then replace a whole one.
//! * The journal has the content from the `close` until the operation is sent.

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
/// How long a round waits for storage. Several times a failover. Without a limit, one unavailable group would stop every
/// `fsync` of the mount, and the flushes of all later new files.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Closed,
    /// The `Stage` request is in flight.
    Announcing,
    Writing {
        generation: Generation,
    },
    /// The content is required, and goes into another round when this one's time is over.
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
    /// When the round in flight stops waiting for its writes.
    writes_due: Option<Instant>,
    /// The files whose content was forgotten in this step.
    given_up: Vec<InodeId>,
}

impl Staging {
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
                content: Some((content, Progress::Closed)),
                has_set_mtime: true,
                is_sent: false,
                is_required: renamed.contains(&InodeId(*inode)),
            };
            staging.files.insert(InodeId(*inode), file);
        }
        Ok(staging)
    }

    /// The asynchronous operation `number` has created or emptied a file that is open for writing.
    pub fn on_emptied(&mut self, inode: InodeId, number: u64, now: Instant, writeback_delay: Duration) {
        // The writes cannot leave before the operation, and must within the delay.
        let close_by = now + CLOSE_TIMEOUT_MAX.min(writeback_delay / 2);
        let file =
            Pending { number, close_by, content: None, has_set_mtime: false, is_sent: false, is_required: false };
        let earlier = self.files.insert(inode, file);
        assert!(earlier.is_none(), "{inode} is emptied by two uncommitted operations");
    }

    pub fn on_mtime_set(&mut self, inode: InodeId) {
        if let Some(file) = self.files.get_mut(&inode) {
            file.has_set_mtime = true;
        }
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

    /// The number of a file's operation, or 0.
    pub fn number_of(&self, inode: InodeId) -> u64 {
        self.files.get(&inode).map_or(0, |file| file.number)
    }

    /// What a file's operation waits for. `may_write`: the file may get more writes, which it should wait for.
    pub fn wait_of(&self, inode: InodeId, now: Instant, may_write: impl Fn() -> bool) -> Wait {
        let Some(file) = self.files.get(&inode) else { return Wait::Nothing };
        let may_write = || !file.is_required && may_write();
        match file.content.as_ref().map(|(_, progress)| *progress) {
            None | Some(Progress::Closed) if now < file.close_by && may_write() => Wait::Close(file.close_by),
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
        self.writes_due = None;
        for inode in inodes {
            self.advance(*inode, Progress::Announcing);
        }
    }

    /// The leader has answered `Stage`. Returns when [`Self::expire`] will end the round.
    pub fn on_announced(&mut self, now: Instant) -> Instant {
        *self.writes_due.insert(now + STORAGE_TIMEOUT)
    }

    /// Forgets the content whose writes are overdue. The files still have the bytes, and flush them after the commit.
    /// Returns when to call it again, if the round goes on for required content.
    pub fn expire(&mut self, now: Instant, journal: &mut Journal) -> Option<Instant> {
        self.writes_due.take_if(|due| *due <= now)?;
        for inode in self.inodes().collect::<Vec<_>>() {
            match self.progress(inode) {
                Some(Progress::Writing { .. }) if !self.is_required(inode) => self.forget(inode, journal),
                Some(Progress::Refused) => _ = self.advance(inode, Progress::Closed),
                _ => {}
            }
        }
        self.writes_due = self.is_in_round().then(|| now + STORAGE_TIMEOUT);
        self.writes_due
    }

    fn progress(&self, inode: InodeId) -> Option<Progress> {
        self.files.get(&inode)?.content.as_ref().map(|(_, progress)| *progress)
    }

    /// The leader or storage has refused a file of the round.
    pub fn on_refused(&mut self, inode: InodeId, journal: &mut Journal) {
        if self.is_required(inode) {
            self.advance(inode, Progress::Refused);
        } else {
            self.forget(inode, journal);
        }
    }

    /// The leader has recorded a file of the round. Returns the bytes to write.
    pub fn begin_write(&mut self, inode: InodeId, generation: Generation) -> Option<Vec<Bytes>> {
        self.advance(inode, Progress::Writing { generation }).map(|content| content.pieces.clone())
    }

    /// Storage has answered the write to a generation. The mount may have stopped waiting for it.
    pub fn on_written(&mut self, inode: InodeId, written: Generation, is_stored: bool, journal: &mut Journal) {
        if self.progress(inode) != Some(Progress::Writing { generation: written }) {
            return;
        }
        if is_stored {
            self.advance(inode, Progress::Stored { generation: written });
        } else {
            self.on_refused(inode, journal);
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
            None => self.forget(inode, journal),
        }
        stored
    }

    /// A file's operation is committed. Returns its content. The `mtime` is `None` if the file has another by now.
    pub fn on_committed(&mut self, inode: InodeId) -> Option<(Staged, ClosedContent)> {
        let stored = self.stored(inode)?;
        let mtime = stored.mtime.filter(|_| !self.files[&inode].has_set_mtime);
        Some((Staged { mtime, ..stored }, self.remove(inode)?))
    }

    /// A file's operation will commit no content.
    fn forget(&mut self, inode: InodeId, journal: &mut Journal) {
        if self.remove(inode).is_some() {
            journal.remove(Key(Kind::Staged, inode.0, 0));
            self.given_up.push(inode);
        }
    }

    /// The closed files that have to flush their content themselves after all.
    pub fn take_given_up(&mut self) -> Vec<InodeId> {
        std::mem::take(&mut self.given_up)
    }

    fn remove(&mut self, inode: InodeId) -> Option<ClosedContent> {
        let (content, progress) = self.files.remove(&inode)?.content?;
        self.bytes -= content.size();
        *self.counter(progress) -= 1;
        Some(content)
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
