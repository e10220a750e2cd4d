//! The injected bugs that the simulator must catch.
//!
//! The other bugs need races that are too rare in a whole cluster. The unit tests of their cores catch them.

use crate::run::cached::run_cached_reads;
use crate::run::deposed::run_lookup_at_deposed_leader;
use crate::run::evicted::{run_evicted_before_lease, run_evicted_by_other, run_evicted_by_own_write};
use crate::run::forks::run_fork_in_resync;
use crate::run::group_snapshots::run_group_snapshots;
use crate::run::handover::run_handover;
use crate::run::kept_pages::run_kept_pages;
use crate::run::shards::run_long_stay;
use crate::run::timing::{run_late_duplicate, run_new_leader, run_recall_in_burst};
use crate::run::zombie::{run_write_in_old_epoch, run_write_through_evicted_primary};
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
        InjectedBug::UnlockedBeforeFlush => Some(run_handover),
        InjectedBug::GroupTakenInTurn => Some(run_group_snapshots),
        InjectedBug::ChangedPagesKept => Some(run_kept_pages),
        InjectedBug::ForkNotCompared => Some(run_fork_in_resync),
        InjectedBug::MemberReadUnconfirmed => Some(run_evicted_by_other),
        InjectedBug::AcknowledgedEpochIgnored => Some(run_evicted_by_own_write),
        InjectedBug::OldConfirmationTrusted | InjectedBug::OtherWriterOverlooked => Some(run_evicted_before_lease),
        InjectedBug::ExpiredLeaseNamed | InjectedBug::ReadIndexSkipped => Some(run_lookup_at_deposed_leader),
        InjectedBug::PeersNotAwaited => Some(run_write_through_evicted_primary),
        InjectedBug::OldEpochAccepted => Some(run_write_in_old_epoch),
        InjectedBug::OtherShardsSessionsEnded => Some(run_long_stay),
        InjectedBug::StampIgnored => Some(run_cached_reads),
        _ => None,
    }
}

/// Each bug, with a seed to try first. If a code change invalidates the seed, the search only takes longer.
pub const BUGS: &[(InjectedBug, u64)] = &[
    (InjectedBug::SkipLogFsync, 2),
    (InjectedBug::VoteNotPersisted, 2),
    (InjectedBug::ReplyBeforeCommit, 1),
    (InjectedBug::ReadIndexSkipped, 10),
    (InjectedBug::ExpiredLeaseNamed, 1),
    (InjectedBug::OldConfirmationTrusted, 1),
    (InjectedBug::OtherWriterOverlooked, 1),
    (InjectedBug::ReplyNotCached, 2),
    (InjectedBug::RepliesPurgedEarly, 2),
    (InjectedBug::AcknowledgeBeforeDurable, 1),
    (InjectedBug::OldEpochAccepted, 56),
    (InjectedBug::MemberReadUnconfirmed, 1),
    (InjectedBug::MemberReadUnsettled, 9),
    (InjectedBug::MemberReadUnderOldMap, 185),
    (InjectedBug::AcknowledgedEpochIgnored, 1),
    (InjectedBug::OverwriteBeforeDurable, 49),
    (InjectedBug::OtherIncarnationAccepted, 3),
    (InjectedBug::PromotionNotCounted, 4),
    (InjectedBug::CountsReused, 4),
    (InjectedBug::RepairDropped, 6),
    (InjectedBug::SyncingForgotten, 4),
    (InjectedBug::DeletedKept, 4),
    (InjectedBug::PromotedEarly, 4),
    (InjectedBug::SyncingLeads, 13),
    (InjectedBug::PauseCountedAsSilence, 1),
    (InjectedBug::ReleasedBeforeFence, 3),
    (InjectedBug::BytesForgottenEarly, 41),
    (InjectedBug::RecallNotAwaited, 2),
    (InjectedBug::GrantedWhileChanging, 2),
    (InjectedBug::ServedAfterLease, 23),
    (InjectedBug::KernelCacheOutlivesRecall, 1),
    (InjectedBug::ChangedPagesKept, 1),
    (InjectedBug::DeposedLeaderTrusted, 14),
    (InjectedBug::BytesOutliveRecall, 31),
    (InjectedBug::AsyncChangesNotAwaited, 3),
    (InjectedBug::ReturnedBeforeFlush, 6),
    (InjectedBug::UnlockedBeforeFlush, 1),
    (InjectedBug::DelegationIgnored, 1),
    (InjectedBug::DirectoryReleasedBeforeCommit, 2),
    (InjectedBug::RenamedChildKeepsLease, 2),
    (InjectedBug::LocksNotHandedOver, 1),
    (InjectedBug::LeaseFromReceipt, 64),
    (InjectedBug::MarginForgotten, 14),
    (InjectedBug::OlderLeasesForgotten, 2),
    (InjectedBug::PeersNotAwaited, 2),
    (InjectedBug::QueuedBehindRecall, 1),
    (InjectedBug::TrimSkipped, 2),
    (InjectedBug::AppendUnreserved, 1),
    (InjectedBug::SizeAheadOfBytes, 2),
    (InjectedBug::MapMinForgotten, 6),
    (InjectedBug::CopyNotHeld, 34),
    (InjectedBug::ReleasedUnanswered, 3),
    (InjectedBug::RestoredDiskTrusted, 75),
    (InjectedBug::FloorIgnored, 1),
    (InjectedBug::ChangedBeforeLeading, 41),
    (InjectedBug::PausedBeforeFlush, 1),
    (InjectedBug::PauseMapForgotten, 2),
    (InjectedBug::GroupTakenInTurn, 1),
    (InjectedBug::SharedBlocksFreed, 1),
    (InjectedBug::OlderVersionsSkipped, 4),
    (InjectedBug::ForkNotCompared, 1),
    (InjectedBug::LostBlockStopsResync, 3),
    (InjectedBug::RestoreTrustsBackup, 16),
    (InjectedBug::LeftoversKept, 1),
    (InjectedBug::MovePurgesSharedChunks, 1),
    (InjectedBug::OtherShardsSessionsEnded, 1),
    (InjectedBug::OverwriteKeepsTurn, 14),
    (InjectedBug::WriteWithoutRefresh, 1),
    (InjectedBug::TakenWithoutAsking, 1),
    (InjectedBug::StampIgnored, 1),
];
