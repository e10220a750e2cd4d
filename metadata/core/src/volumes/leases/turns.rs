//! Decides which requests for a turn the leader passes on, and how long a turn is safe from the next one.
//!
//! ```text
//! TakeTurn ──waits, in order of arrival──▶ granted ──HOLD has passed, and another turn waits──▶ recalled
//!                                             └──any other request conflicts──▶ recalled at once
//! ```
//! Only a host that has asked for a turn waits for the minimum holding time. Other requests go first at each release.

use super::queue::{MutationRequest, Sender};
use super::view::{Place, View};
use crate::command::VolumesCommand;
use crate::ops::{find_inode, in_the_way};
use holdfast_types::{InodeId, Instant, SessionId};
use holdfast_wire::lease::{FileLease, FileUse, TurnTerms};
use holdfast_wire::namespace::{FileKind, Mutation, Outcome};
use std::collections::BTreeMap;
use std::time::Duration;

/// The minimum holding time: a few times a hand-over, which takes three commits. The leader looks at it with each
/// input about leases and with each tick, so a turn may last one tick longer.
const HOLD: Duration = Duration::from_millis(30);
/// The most requests that wait for a turn on one inode. The last of them then gets its turn within one attempt. More
/// hosts are better served by synchronous changes, which share commits.
pub(super) const WAITING_MAX: usize = 12;
/// The time that a read gets to fetch its bytes again. The leader does not learn when it has them.
const REREAD_TIME: Duration = Duration::from_secs(2);

/// The turns that have begun lately, and the files that get none because of their readers.
#[derive(Debug, Default)]
pub(super) struct Turns {
    held_until: BTreeMap<Place, Instant>,
    /// The files of which a read may have started again. The grant of a turn would restart it once more.
    reread_until: BTreeMap<Place, Instant>,
}

impl Turns {
    pub(super) fn begin(&mut self, place: Place, now: Instant) {
        self.held_until.insert(place, now + HOLD);
    }

    /// Whether an inode's lease is a turn that has not had its minimum holding time.
    pub(super) fn is_young(&self, place: Place, now: Instant) -> bool {
        self.held_until.get(&place).is_some_and(|until| now < *until)
    }

    pub(super) fn on_reread(&mut self, place: Place, now: Instant) {
        self.reread_until.insert(place, now + REREAD_TIME);
    }

    pub(super) fn is_reread(&self, place: Place) -> bool {
        self.reread_until.contains_key(&place)
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.held_until.retain(|_, until| now < *until);
        self.reread_until.retain(|_, until| now < *until);
    }

    #[cfg(test)]
    pub(super) fn records(&self) -> usize {
        self.held_until.len() + self.reread_until.len()
    }
}

/// Whether another session has a size reservation beyond the end of a file.
pub(super) fn is_end_taken(view: &View<'_>, session: SessionId, place: Place) -> bool {
    let row = view.read(|txn| find_inode(txn, place.volume, place.inode));
    row.is_ok_and(|row| in_the_way(&row, session).next().is_some())
}

pub(super) fn is_file(view: &View<'_>, place: Place) -> bool {
    view.read(|txn| find_inode(txn, place.volume, place.inode)).is_ok_and(|row| row.kind == FileKind::File)
}

/// Replaces a request for a turn by what the session gets without one.
pub(super) fn decline(request: &mut MutationRequest) {
    let VolumesCommand::Mutate { mutation, .. } = &mut request.command else { return };
    *mutation = match *mutation {
        Mutation::TakeTurn { inode, end: Some(end) } => Mutation::reserve(inode, end),
        Mutation::TakeTurn { end: None, .. } | Mutation::TakeFile { .. } => Mutation::Acquire { inodes: Vec::new() },
        _ => return,
    };
    request.sender = Sender::Appends;
}

/// Takes the right to buffer overwrites out of a `TakeFile`, so that its grant restarts no read.
pub(super) fn spare_readers(request: &mut MutationRequest) {
    if let VolumesCommand::Mutate { mutation: Mutation::TakeFile { terms, .. }, .. } = &mut request.command {
        terms.usage = terms.usage.min(FileUse::Change);
    }
}

/// The inode of a turn that is safe from the next one for [`HOLD`].
pub(super) fn held_for_a_while(outcome: &Outcome) -> Option<InodeId> {
    match outcome {
        Outcome::Turn { attributes }
        | Outcome::FileTaken {
            attributes,
            lease: FileLease::Turn { terms: TurnTerms { is_contested: true, .. }, .. },
            ..
        } => Some(attributes.inode),
        _ => None,
    }
}
