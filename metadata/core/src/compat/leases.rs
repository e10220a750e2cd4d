//! Translates between grants, recalls and releases and the frozen messages that [`holdfast_wire::lease`] lists.

use crate::tables::session::VolumeLease;
use holdfast_types::{InodeId, LogIndex, Sequence, Timestamp};
use holdfast_wire::lease::{Grant, Leased, ReadRecall, Recall, Recalled, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Event, Response};
use holdfast_wire::namespace::{Attributes, Mutation};
use holdfast_wire::open::Access;
use holdfast_wire::resume::Resumed;

// ---- grants and recalls ----

/// The answer to an attach. It leaves a recall that awaits its release to be delivered again.
pub(crate) fn attached(root: Attributes, lease: &VolumeLease, now: Timestamp) -> Response {
    Response::Attached { root, holds_volume: lease.is_held(), now, event: lease.seq_before_recall() }
}

/// Extends the answer to an attach into the answer to a resume.
pub(crate) fn resumed(attached: Response, unapplied_from: Sequence, gone: Vec<InodeId>) -> Response {
    let Response::Attached { root, holds_volume, now, event } = attached else { return attached };
    Response::Resumed(Box::new(Resumed { root, holds_volume, now, event, unapplied_from, gone }))
}

/// Adds read leases and a delegation to the answer to a mutation.
pub(crate) fn with_grants(answer: Answer, leased: Option<Leased>, delegation: Option<Grant>) -> Answer {
    Answer { leased, delegated: delegation.map(|grant| LogIndex(grant.seq)), ..answer }
}

/// Marks the answer to a query as the committed state of a file whose holder does not release its lease.
pub(crate) fn as_committed(answer: Answer, granted_at: LogIndex) -> Answer {
    Answer { delegated: Some(granted_at), ..answer }
}

/// What the answer to a renewal tells a session.
pub(crate) struct Renewal {
    /// The volume lease. A renewal can carry no other grant.
    pub(crate) grant: Option<Grant>,
    pub(crate) recalls: Vec<Recall>,
    /// What inspections and snapshots ask for.
    pub(crate) requests: Vec<(u64, Event)>,
    pub(crate) now: Timestamp,
}

impl Renewal {
    /// The answer for a session that has `seen` the changes of its volume lease up to this number.
    pub(crate) fn into_response(self, seen: u64) -> Response {
        let mut events = Vec::new();
        let mut recalls = Vec::new();
        let mut wanted = Vec::new();
        if let Some(grant) = self.grant.filter(|grant| grant.seq > seen) {
            events.push((grant.seq, Event::GrantVolume));
        }
        for recall in self.recalls {
            match recall.scope {
                _ if recall.is_of_read_lease() => recalls.push(read_recall(recall)),
                Scope::Inode(inode) => wanted.push((inode, LogIndex(recall.seq))),
                Scope::Volume if recall.seq > seen => events.push((recall.seq, Event::RecallVolume)),
                Scope::Volume => {}
            }
        }
        events.extend(self.requests);
        Response::Renewed { events, recalls, wanted, holds_volume: self.grant.is_some(), now: self.now }
    }
}

fn read_recall(recall: Recall) -> ReadRecall {
    let what = match (recall.scope, recall.entry) {
        (Scope::Volume, _) => Recalled::Everything,
        (Scope::Inode(directory), Some(name)) => Recalled::Entry { directory, name },
        (Scope::Inode(inode), None) => Recalled::Inode(inode),
    };
    ReadRecall { number: recall.seq, what }
}

// ---- releases ----

/// Whether a mutation releases leases, in either form.
pub(crate) fn is_release(mutation: &Mutation) -> bool {
    matches!(mutation, Mutation::Release { .. } | Mutation::ReturnDelegation { .. })
}

/// The release in a `ReleaseVolume`.
pub(crate) fn volume_release(event: u64, open: &[(InodeId, Access)]) -> Release {
    Release { scope: Scope::Volume, rights: Rights::VOLUME, seq: event, open: open.to_vec() }
}

/// One of the releases in a `Mutation::Release`. It ends whichever lease the session has on the inode.
pub(crate) fn inode_release(inode: InodeId, open: Option<Access>) -> Release {
    let open = open.map(|access| (inode, access)).into_iter().collect();
    Release { scope: Scope::Inode(inode), rights: Rights::WRITE, seq: 0, open }
}

/// The release in a `ReturnDelegation`.
pub(crate) fn delegation_release(inode: InodeId, since: LogIndex) -> Release {
    Release { scope: Scope::Inode(inode), rights: Rights::DELEGATION, seq: since.0, open: Vec::new() }
}
