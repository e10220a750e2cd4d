//! What the lease manager asks the leader to do.

use super::changes::Change;
use super::queue::{MutationId, MutationRequest};
use super::view::Place;
use crate::api::Counters;
use crate::command::{Taking, VolumesCommand};
use crate::replies::Waiter;
use crate::report::Report;
use holdfast_types::{InodeId, LogIndex, SessionId, VolumeId};
use holdfast_wire::lease::Release;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::namespace::Query;

/// One step for the leader to take.
#[derive(Debug)]
pub(crate) enum Decision {
    /// Propose a mutation. The leader hands the change back when the mutation is applied or lost.
    Propose(MutationRequest, Option<Change>),
    /// Refuse all requests that wait for a mutation, which this leader has not proposed.
    Refuse(MutationId, MetadataError),
    /// Log that a mutation is aborted.
    Abort(VolumesCommand),
    /// Log the grant of a session's lease on its volume.
    LogGrant(SessionId),
    /// Log the recall of that lease.
    LogRecall(SessionId),
    /// Log its release, and answer the request that carried it.
    LogRelease(Waiter, SessionId, Release),
    /// Log the beginning of a volume's grace period for these sessions.
    BeginGrace(VolumeId, Vec<SessionId>),
    /// Log takings, ahead of the mutation that makes them.
    LogTakings(Vec<Taking>),
    /// Run a query again, and answer it.
    Answer(Waiter, SessionId, Query),
    RefuseQuery(Waiter, MetadataError),
    /// Answer the pending renewals of these sessions, which delivers their recalls.
    WakeRenewals(Vec<SessionId>),
    /// Ask a session to end its parallel overwrites of a file.
    WantTurn(SessionId, InodeId),
    /// Report how long a recall took.
    Report(Report),
}

/// The results of one call: decisions in the order in which they must be carried out, and counts.
pub(crate) struct Decisions<'a> {
    pub(crate) list: Vec<Decision>,
    pub(crate) counters: &'a mut Counters,
}

impl Decisions<'_> {
    pub(super) fn push(&mut self, decision: Decision) {
        self.list.push(decision);
    }
}

/// Whether a session may see the result of its query.
pub(crate) enum Visibility {
    /// Yes: it shows nothing that another session may have buffered changes to.
    Current,
    /// Not before the holder of this inode has released it.
    Blocked(Place),
    /// Yes, but it is only the committed state of a file whose holder is silent or stuck. The file was delegated at
    /// this index.
    Committed(LogIndex),
}
