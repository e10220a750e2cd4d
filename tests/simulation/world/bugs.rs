//! The injected bugs that the simulator must catch.
//!
//! The other bugs need races that are too rare in a whole cluster. The unit tests of their cores catch them.

use crate::run::timing::{run_late_duplicate, run_new_leader, run_recall_in_burst};
use crate::{Failure, Outcome};
use holdfast_types::InjectedBug;

/// A directed scenario, run with a seed and perhaps an injected bug.
pub type Scenario = fn(u64, Option<InjectedBug>) -> Result<Outcome, Failure>;

/// The directed scenario for a bug that random seeds catch only rarely. It is tried before them.
pub fn scenario_for(bug: InjectedBug) -> Option<Scenario> {
    match bug {
        InjectedBug::FloorIgnored => Some(run_late_duplicate),
        InjectedBug::ChangedBeforeLeading => Some(run_new_leader),
        InjectedBug::DirectoryReleasedBeforeCommit => Some(run_recall_in_burst),
        _ => None,
    }
}

/// Each bug, with a seed to try first. If a code change invalidates the seed, the search only takes longer.
pub const BUGS: &[(InjectedBug, u64)] = &[
    (InjectedBug::SkipLogFsync, 1),
    (InjectedBug::VoteNotPersisted, 1),
    (InjectedBug::ReplyBeforeCommit, 1),
    (InjectedBug::ReadIndexSkipped, 13),
    (InjectedBug::ReplyNotCached, 1),
    (InjectedBug::RepliesPurgedEarly, 1),
    (InjectedBug::AcknowledgeBeforeDurable, 10),
    (InjectedBug::OldEpochAccepted, 36),
    (InjectedBug::OverwriteBeforeDurable, 58),
    (InjectedBug::OtherIncarnationAccepted, 2),
    (InjectedBug::PromotionNotCounted, 14),
    (InjectedBug::CountsReused, 10),
    (InjectedBug::RepairDropped, 6),
    (InjectedBug::SyncingForgotten, 4),
    (InjectedBug::DeletedKept, 4),
    (InjectedBug::PromotedEarly, 13),
    (InjectedBug::SyncingLeads, 2),
    (InjectedBug::PauseCountedAsSilence, 1),
    (InjectedBug::ReleasedBeforeFence, 3),
    (InjectedBug::BytesForgottenEarly, 4),
    (InjectedBug::RecallNotAwaited, 3),
    (InjectedBug::GrantedWhileChanging, 5),
    (InjectedBug::ServedAfterLease, 4),
    (InjectedBug::KernelCacheOutlivesRecall, 1),
    (InjectedBug::DeposedLeaderTrusted, 16),
    (InjectedBug::BytesOutliveRecall, 10),
    (InjectedBug::AsyncChangesNotAwaited, 34),
    (InjectedBug::ReturnedBeforeFlush, 33),
    (InjectedBug::DelegationIgnored, 1),
    (InjectedBug::DirectoryReleasedBeforeCommit, 1),
    (InjectedBug::RenamedChildKeepsLease, 1),
    (InjectedBug::LocksNotHandedOver, 1),
    (InjectedBug::LeaseFromReceipt, 14),
    (InjectedBug::MarginForgotten, 3),
    (InjectedBug::OlderLeasesForgotten, 6),
    (InjectedBug::PeersNotAwaited, 77),
    (InjectedBug::QueuedBehindRecall, 1),
    (InjectedBug::TrimSkipped, 2),
    (InjectedBug::AppendUnreserved, 1),
    (InjectedBug::SizeAheadOfBytes, 1),
    (InjectedBug::MapMinForgotten, 11),
    (InjectedBug::CopyNotHeld, 10),
    (InjectedBug::ReleasedUnanswered, 4),
    (InjectedBug::RestoredDiskTrusted, 10),
    (InjectedBug::FloorIgnored, 10),
    (InjectedBug::ChangedBeforeLeading, 12),
];
