//! The metadata operations of one file. At most one is in flight.

use super::allocating::Allocating;
use super::copying::{Copying, SentCopy};
use super::survey::{Survey, Zeroing};
use crate::call::{Call, CallId, Caller, HandleId, Reply};
use holdfast_wire::chunk::ByteRange;
use holdfast_wire::namespace::SetAttributes;
use std::collections::VecDeque;

/// The operation in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    /// A size commit, which may release the size reservation.
    Commit {
        release: bool,
    },
    Reserve,
    /// A claim of blocks, which may lower the size reservation to `keep`.
    Claim {
        keep: Option<u64>,
    },
    Refresh,
    /// A change of attributes other than the size.
    Set {
        mode: bool,
    },
    /// Requests to storage about writes that raced with a truncate.
    Check {
        left: usize,
    },
    /// A truncate, or the requests of `fallocate` or of a copy. Reads and writes wait.
    Change {
        left: usize,
    },
}

/// A call that waits for its turn.
pub(crate) enum Change {
    /// `is_part`: it belongs to another call, whose reply has no attributes.
    Set {
        id: CallId,
        set: SetAttributes,
        is_part: bool,
    },
    Zero(Zeroing),
    Allocate(Allocating),
    Copy(Copying),
    /// The second half of a call that has punched a hole, or has failed to preallocate.
    Free(Vec<ByteRange>),
}

impl Change {
    fn call(&self) -> Option<CallId> {
        match self {
            Self::Set { id, .. } | Self::Zero(Zeroing { id, .. }) | Self::Copy(Copying { id, .. }) => Some(*id),
            Self::Allocate(allocating) => Some(allocating.id()),
            Self::Free(_) => None,
        }
    }

    pub fn touches_data(&self) -> bool {
        !matches!(self, Self::Set { set: SetAttributes { size: None, .. }, .. })
    }
}

/// A call that waits until the writes up to a number are durable and committed.
pub(crate) struct Sync {
    pub caller: Caller,
    pub target: u64,
    pub data_only: bool,
    /// It ends as soon as the service has granted the space for those writes.
    pub ends_with_grant: bool,
    /// None of those writes ends above this.
    pub end: u64,
    /// The handle of an `fsync`.
    pub handle: Option<HandleId>,
    pub then: Then,
}

/// What follows a [`Sync`].
#[allow(clippy::large_enum_variant, reason = "few wait at a time, and they are moved, not copied")]
pub(crate) enum Then {
    Reply(Reply),
    /// An `fallocate` has extended the file.
    Grown,
    /// One more file of `Call::SyncAll` is done.
    SyncAll,
    /// One more file of the flush before a snapshot is done.
    SnapshotFlush,
    /// The unlocks, removals and renames so far no longer wait for the file.
    Barrier,
    /// The changes behind the file's `close` no longer wait for it.
    Closed,
    /// The file is renamed over another.
    Rename(Box<Call>),
    /// The file gets its first name.
    Link(Box<Call>),
    /// The file is the source of a copy.
    Copy(Copying),
    Restart(Box<Call>),
}

#[derive(Default)]
pub(crate) struct OpQueue {
    current: Option<Op>,
    changes: VecDeque<Change>,
    /// Appends that wait for a reservation at the end of a contended file.
    appends: VecDeque<(CallId, Call)>,
    survey: Option<Box<Survey>>,
    allocating: Option<Box<Allocating>>,
    copy: Option<Box<SentCopy>>,
    /// A query waits until storage has removed the bytes of a truncate.
    awaits_trim: bool,
}

fn length(call: &Call) -> u64 {
    if let Call::Write { data, .. } = call { data.len() as u64 } else { 0 }
}

impl OpQueue {
    pub fn current(&self) -> Option<Op> {
        self.current
    }

    pub fn is_changing_data(&self) -> bool {
        matches!(self.current, Some(Op::Change { .. }))
    }

    pub fn has_data_change(&self) -> bool {
        self.is_changing_data() || self.changes.iter().any(Change::touches_data)
    }

    /// Whether a call's change waits, or is being made.
    pub fn has_change(&self) -> bool {
        matches!(self.current, Some(Op::Set { .. } | Op::Change { .. })) || !self.changes.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        self.current.is_none() && self.changes.is_empty()
    }

    pub fn begin(&mut self, op: Op) {
        self.current = Some(op);
    }

    pub fn finish(&mut self) -> Option<Op> {
        self.current.take()
    }

    /// One storage request of the operation is answered.
    pub fn finish_part(&mut self) {
        if let Some(Op::Check { left } | Op::Change { left }) = &mut self.current {
            *left -= 1;
            if *left == 0 {
                self.current = None;
            }
        }
    }

    pub fn next_change(&self) -> Option<&Change> {
        self.changes.front()
    }

    pub fn push(&mut self, change: Change) {
        self.changes.push_back(change);
    }

    pub fn push_front(&mut self, change: Change) {
        self.changes.push_front(change);
    }

    pub fn pop(&mut self) -> Option<Change> {
        self.changes.pop_front()
    }

    pub fn has_appends(&self) -> bool {
        !self.appends.is_empty()
    }

    pub fn push_append(&mut self, id: CallId, call: Call) {
        self.appends.push_back((id, call));
    }

    /// Where the file ends after each waiting append.
    pub fn append_ends(&self, size: u64) -> impl Iterator<Item = u64> {
        self.appends.iter().scan(size, |end, (_, call)| {
            *end = end.saturating_add(length(call));
            Some(*end)
        })
    }

    /// The next append, if the file stays within `limit`.
    pub fn pop_append(&mut self, size: u64, limit: u64) -> Option<(CallId, Call)> {
        self.append_ends(size).next().filter(|end| *end <= limit)?;
        self.appends.pop_front()
    }

    pub fn begin_survey(&mut self, survey: Survey) {
        self.current = Some(Op::Change { left: 1 });
        self.survey = Some(Box::new(survey));
    }

    pub fn survey(&mut self) -> Option<&mut Survey> {
        self.survey.as_deref_mut()
    }

    pub fn finish_survey(&mut self) -> Option<Box<Survey>> {
        self.survey.take_if(|survey| survey.is_complete()).inspect(|_| self.current = None)
    }

    pub fn begin_allocating(&mut self, allocating: Allocating) {
        self.current = Some(Op::Change { left: 1 });
        self.allocating = Some(Box::new(allocating));
    }

    pub fn allocating(&mut self) -> Option<&mut Allocating> {
        self.allocating.as_deref_mut()
    }

    pub fn finish_allocating(&mut self) -> Option<Box<Allocating>> {
        self.allocating.take_if(|allocating| !allocating.is_waiting()).inspect(|_| self.current = None)
    }

    pub fn begin_copy(&mut self, copy: SentCopy, requests: usize) {
        self.current = Some(Op::Change { left: requests });
        self.copy = Some(Box::new(copy));
    }

    pub fn fail_copy(&mut self) {
        if let Some(copy) = &mut self.copy {
            copy.has_failed = true;
        }
    }

    /// One request of the copy is over. Returns the copy after the last.
    pub fn finish_copy_part(&mut self) -> Option<SentCopy> {
        self.finish_part();
        self.copy.take_if(|_| self.current.is_none()).map(|copy| *copy)
    }

    /// The bytes that unfinished calls may preallocate.
    pub fn allocating_bytes(&self) -> u64 {
        let waiting =
            self.changes.iter().filter_map(|change| if let Change::Allocate(of) = change { Some(of) } else { None });
        waiting.chain(self.allocating.as_deref()).fold(0, |sum, of| of.range().outer().bytes().saturating_add(sum))
    }

    /// The calls whose changes are being made or wait for their turn, and then the waiting appends.
    pub fn calls(&self) -> impl DoubleEndedIterator<Item = CallId> {
        let surveying = self.survey.iter().map(|survey| survey.id());
        let allocating = self.allocating.iter().map(|allocating| allocating.id());
        let appends = self.appends.iter().map(|(id, _)| *id);
        let copying = self.copy.iter().map(|copy| copy.copying.id);
        surveying.chain(allocating).chain(copying).chain(self.changes.iter().filter_map(Change::call)).chain(appends)
    }

    pub fn is_about_to_free(&self) -> bool {
        matches!(self.changes.front(), Some(Change::Free(_)))
    }

    pub fn awaits_trim(&self) -> bool {
        self.awaits_trim
    }

    /// Returns whether that is a change.
    pub fn set_awaits_trim(&mut self, awaits: bool) -> bool {
        std::mem::replace(&mut self.awaits_trim, awaits) != awaits
    }
}
