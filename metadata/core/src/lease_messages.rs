//! Translates between grants, recalls and releases and the frozen messages that [`holdfast_wire::lease`] lists, and
//! the frozen commands of the log.

use crate::command::{LeaseStep, VolumesCommand};
use crate::tables::session::{SessionRow, VolumeLease};
use holdfast_types::{InodeId, LogIndex, Sequence, SessionId, Timestamp};
use holdfast_wire::lease::{Grant, Leased, ReadRecall, Recall, Recalled, Release, Rights, Scope};
use holdfast_wire::metadata::{Answer, Event, Response};
use holdfast_wire::namespace::{Attributes, Mutation, Outcome};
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

/// Whether the volume lease of a session has changed since the event that its renewal names as `seen`.
pub(crate) fn has_unseen_event(row: &SessionRow, seen: u64) -> bool {
    row.lease.seq() > seen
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

/// A pattern for every mutation that releases leases. Unlike a function, it keeps a `match` exhaustive.
macro_rules! any_release {
    () => {
        Mutation::Release { .. } | Mutation::ReturnDelegation { .. }
    };
}
pub(crate) use any_release;

/// The releases that a mutation carries.
pub(crate) fn releases_in(mutation: &Mutation) -> Vec<Release> {
    match mutation {
        Mutation::Release { inodes } => inodes.iter().map(|(inode, open)| inode_release(*inode, *open)).collect(),
        Mutation::ReturnDelegation { inode, since } => {
            vec![Release { scope: Scope::Inode(*inode), rights: Rights::DELEGATION, seq: since.0, open: Vec::new() }]
        }
        _ => Vec::new(),
    }
}

/// One of the releases in a `Mutation::Release`. It ends whichever lease the session has on the inode.
fn inode_release(inode: InodeId, open: Option<Access>) -> Release {
    let open = open.map(|access| (inode, access)).into_iter().collect();
    Release { scope: Scope::Inode(inode), rights: Rights::WRITE, seq: 0, open }
}

/// The outcome of a mutation that releases leases. The `readable` inodes may keep a read lease.
pub(crate) fn released(mutation: &Mutation, readable: Vec<InodeId>) -> Outcome {
    match mutation {
        Mutation::ReturnDelegation { .. } => Outcome::Done,
        _ => Outcome::Leases(readable),
    }
}

/// The release in a renewal that acknowledges the recalls of read leases up to `recalled`.
pub(crate) fn release_in_renewal(recalled: u64) -> Release {
    Release { scope: Scope::Volume, rights: Rights::READ, seq: recalled, open: Vec::new() }
}

/// The release of the volume lease that answers the recall with this number.
pub(crate) fn volume_release(event: u64, open: &[(InodeId, Access)]) -> Release {
    Release { scope: Scope::Volume, rights: Rights::VOLUME, seq: event, open: open.to_vec() }
}

// ---- commands ----

/// A pattern for every command that records a [`LeaseStep`].
macro_rules! any_lease_command {
    () => {
        VolumesCommand::GrantVolume { .. } | VolumesCommand::RecallVolume { .. } | VolumesCommand::ReleaseVolume { .. }
    };
}
pub(crate) use any_lease_command;

/// The command that records a step of a session's lease.
pub(crate) fn command_for(session: SessionId, step: LeaseStep) -> VolumesCommand {
    match step {
        LeaseStep::Grant => VolumesCommand::GrantVolume { session },
        LeaseStep::Recall => VolumesCommand::RecallVolume { session },
        LeaseStep::Release(Release { seq, open, .. }) => VolumesCommand::ReleaseVolume { session, event: seq, open },
    }
}

/// The step that a command records, and the holder.
///
/// # Panics
/// If the command does not match `any_lease_command!`.
pub(crate) fn step_in(command: &VolumesCommand) -> (SessionId, LeaseStep) {
    match command {
        VolumesCommand::GrantVolume { session } => (*session, LeaseStep::Grant),
        VolumesCommand::RecallVolume { session } => (*session, LeaseStep::Recall),
        VolumesCommand::ReleaseVolume { session, event, open } => {
            (*session, LeaseStep::Release(volume_release(*event, open)))
        }
        _ => unreachable!("no other command records a step of a lease"),
    }
}
