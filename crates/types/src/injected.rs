//! Deliberate bugs that tests switch on to prove that their checkers work.
//!
//! Without the feature `injected-bugs`, [`InjectedBugs`] is always empty and the compiler removes each switch.

/// One deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    // Client
    /// The client serves cached data after its lease has expired.
    ServedAfterLease,
    /// The client uses a leader's grants after it has learned of a newer leader.
    DeposedLeaderTrusted,
    /// The client names its lease in a query after the lease has expired, so a deposed leader answers it.
    ExpiredLeaseNamed,
    /// The client relies on a confirmation of the views that is older than another host's write to the file.
    OldConfirmationTrusted,
    /// The client keeps cached file data when its lease is recalled.
    BytesOutliveRecall,
    /// A mount that resumes under a new session keeps the pages of the old one.
    PagesOutliveSession,
    /// The client keeps the kernel's pages of a file that another host has written while it had no lease.
    ChangedPagesKept,
    /// The client does not invalidate the kernel's cache on a recall.
    KernelCacheOutlivesRecall,
    /// The client sends a mutation before its sequence number is in the recovery journal.
    SequenceNotJournaled,
    /// No call waits for asynchronous directory operations to commit.
    AsyncChangesNotAwaited,
    /// The client drops written data once it is sent, before it is durable.
    BytesForgottenEarly,
    /// `fsync` returns although neither storage nor the leader knows the file's size.
    SizeNotCommitted,
    /// The client returns a recalled delegation before it has flushed the file.
    ReturnedBeforeFlush,
    /// An unlock, a removal or a rename takes effect before the mount's earlier writes are stored.
    UnlockedBeforeFlush,
    /// The client releases a recalled directory before its asynchronous operations are committed.
    DirectoryReleasedBeforeCommit,
    /// The client releases a file's write lease without sending the locks that it granted under it.
    LocksNotHandedOver,
    /// The client releases a file or volume lease while writes are still in flight.
    ReleasedUnanswered,
    /// The client times a lease from the reply to its renewal, not from the request.
    LeaseFromReceipt,
    /// The client appends to a shared file at its cached size, without a reservation.
    AppendUnreserved,
    /// The client commits a file's size before the data below it is durable.
    SizeAheadOfBytes,
    /// The client reads from members of its view, although a newer view has acknowledged one of its writes.
    AcknowledgedEpochIgnored,
    /// The client buffers an overwrite during its turn at the end of a file, although other hosts may read those bytes.
    OverwriteKeepsTurn,
    /// The client sends a write without a lease, and does not ask first whether another host has truncated the file.
    WriteWithoutRefresh,

    /// The client tells the leader that it has paused for a snapshot while it still buffers changes.
    PausedBeforeFlush,
    /// After a pause, the client lets storage nodes with an older map take its writes, which then land in the snapshot.
    PauseMapForgotten,
    // Metadata server
    /// A mutation is answered when it is proposed, not when it is committed and applied.
    ReplyBeforeCommit,
    /// A `Persist` effect leaves the hard state (term, vote) out.
    VoteNotPersisted,
    /// A server that starts takes part at once, without comparing its history with its peers'.
    HistoryNotCompared,
    /// Reads are answered from what this server has applied, without asking a quorum.
    ReadIndexSkipped,
    /// The leader calls a volume quiet although another session has written to it.
    OtherWriterOverlooked,
    /// A change waits only for leases, and not for the other sessions that hold the file.
    TakenWithoutAsking,
    /// A mutation's first reply is not cached, so a retry is executed again.
    ReplyNotCached,
    /// Cached replies are dropped before the session acknowledges them.
    RepliesPurgedEarly,
    /// A disk that returns with a new incarnation keeps its old membership, at the leader and at storage nodes.
    OtherIncarnationAccepted,
    /// A syncing member replaces a failed primary, so the other members are resynced from an incomplete replica.
    SyncingLeads,
    /// A group restarts from a disk without comparing it with a second member.
    RestoredDiskTrusted,
    /// Silence is measured by the leader's clock, which advances while the leader itself is paused.
    PauseCountedAsSilence,
    /// An ended session's open files are released before storage nodes enforce its fence.
    ReleasedBeforeFence,
    /// A change is proposed before the lease holders acknowledge its recall.
    RecallNotAwaited,
    /// Leases are granted on inodes with a change in flight.
    GrantedWhileChanging,
    /// A new leader does not wait for sessions that may hold its predecessor's leases.
    OlderLeasesForgotten,
    /// A new leader proposes changes before it has applied its predecessors' entries and knows who may hold leases.
    ChangedBeforeLeading,
    /// An ended session's files keep their committed size: storage nodes are not asked for the real length.
    LengthNotAsked,
    /// Sessions get answers about files that are delegated to another session.
    DelegationIgnored,
    /// An inode keeps its write lease when another session renames it out of its directory.
    RenamedChildKeepsLease,
    /// Clocks are assumed exact: a silent session expires after the lease time, with no margin.
    MarginForgotten,
    /// A fence counts as enforced before the members of a view know that its old primary was removed.
    PeersNotAwaited,
    /// A session's requests wait until it has released the leases being recalled from it.
    QueuedBehindRecall,
    /// The truncated tail of a file is recorded as trimmed but is not removed.
    TrimSkipped,
    /// A shard takes the sessions of other shards for its own, and ends them because they never attach to it.
    OtherShardsSessionsEnded,
    /// The end of a move purges the whole family of the volume, although clones still read its chunks.
    MovePurgesSharedChunks,
    /// A restore takes the snapshots from the backup, although the storage nodes know that some are gone.
    RestoreTrustsBackup,
    /// The leader takes the snapshots of a group one after another, each in a pause of its own.
    GroupTakenInTurn,
    /// The chunks of a file that was open without a name stay in the snapshots that left it out, and in their clones.
    LeftoversKept,
    /// The simulated disk ignores syncs of the Raft log.
    SkipLogFsync,

    // Storage node
    /// A backup acknowledges what it has received but not made durable.
    AcknowledgeBeforeDurable,
    /// A primary accepts a change below its session's floor, so a late duplicate undoes later changes.
    FloorIgnored,
    /// A primary compares every shard's trims with the term of shard 1, so another shard's deposed leader still trims.
    OneTermForAllShards,
    /// A backup accepts operations from an old epoch.
    OldEpochAccepted,
    /// A backup serves reads without asking the other members whether it is still in the view.
    MemberReadUnconfirmed,
    /// A backup serves bytes of an operation that is not settled.
    MemberReadUnsettled,
    /// A backup serves reads under a map that is older than its primary's, and may lack the layer that holds a write.
    MemberReadUnderOldMap,
    /// A primary that asked for a promotion does not wait for that member until the map lists it.
    PromotionNotCounted,
    /// The primary of a group with one replica serves without contact with the leader, if it has a peer.
    PeerReplacesContact,
    /// An answered heartbeat lets a node serve although it lacks the map that the answer named.
    ContactWithoutMap,
    /// A new primary continues numbering from the last settled operation, so it reuses counts. Backups compare counts
    /// without their epoch.
    CountsReused,
    /// Damage found by a scrub or read counts as repaired if another member has the data, but is not repaired.
    RepairDropped,
    /// Changes to a chunk are not blocked while it is copied, so old bytes can follow new ones on the stream.
    CopyNotHeld,
    /// A chunk is copied while local changes to it are in flight, so old bytes overwrite newer ones.
    CopyTooEarly,
    /// Changes are not sent to a syncing member, but count as acknowledged by it.
    SyncingForgotten,
    /// Resync keeps chunks that were deleted while the member was away.
    DeletedKept,
    /// The primary requests a member's promotion as soon as it joins the stream.
    PromotedEarly,
    /// Session liveness is judged by the local map, however old. The node skips two checks, either of which would
    /// suffice: whether its map is older than the one that the session was opened under (`map_min`), and whether the
    /// session is newer than all sessions in its map.
    MapMinForgotten,

    /// A resync copies only the newest version of each chunk, and so drops those of snapshots.
    OlderVersionsSkipped,
    /// A fork of a chunk that a syncing member still lacks is not compared again.
    ForkNotCompared,
    /// A chunk with a lost block cannot be copied, so its group's resync never ends.
    LostBlockStopsResync,
    /// An assertion of a group fails now and then, in the middle of a step. The cluster must survive this one.
    AssertionFails,
    // Chunk store
    /// The blocks of a deleted or overwritten version are freed although another version shares them.
    SharedBlocksFreed,
    /// Bytes in place are overwritten before their record is durable.
    OverwriteBeforeDurable,
    /// A repair overwrites a block without checking its checksum, even if the block was rewritten meanwhile.
    RepairUnchecked,
    // Disk cache
    /// The client adds blocks to an entry that has another stamp, so the entry's old blocks pass for current ones.
    StampIgnored,
}

/// The bugs that are switched on. The default is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InjectedBugs {
    #[cfg(feature = "injected-bugs")]
    bits: u128,
}

impl InjectedBugs {
    /// Whether `bug` is switched on.
    #[inline]
    pub fn has(self, bug: InjectedBug) -> bool {
        self.bits() & (1 << bug as u32) != 0
    }

    /// Whether any bug is switched on.
    #[inline]
    pub fn any(self) -> bool {
        self.bits() != 0
    }

    /// Switches `bugs` on.
    #[cfg(feature = "injected-bugs")]
    pub fn of(bugs: impl IntoIterator<Item = InjectedBug>) -> Self {
        Self { bits: bugs.into_iter().fold(0, |bits, bug| bits | (1 << bug as u32)) }
    }

    #[inline]
    fn bits(self) -> u128 {
        #[cfg(feature = "injected-bugs")]
        return self.bits;
        #[cfg(not(feature = "injected-bugs"))]
        0
    }
}
