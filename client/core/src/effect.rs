//! The inputs and effects of the core.

use crate::call::{Call, CallId, Reply};
use crate::error::ClientError;
use crate::journal::LostFile;
use crate::payload::{ChunkCall, ChunkReply};
use crate::recovery_journal::Change;
use holdfast_types::{FileName, InodeId, Instant, ServerId, SessionId};
use holdfast_wire::metadata::{Answer, Envelope};
use holdfast_wire::namespace::NamespaceError;
use std::time::Duration;

/// Names one message that was sent; its answer, or its failure, comes back with it. Never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// What happened.
#[allow(
    clippy::large_enum_variant,
    reason = "an input is made once and stepped at once; a box for each answer would cost more"
)]
#[derive(Debug)]
pub enum Input {
    /// A call. Its id must not be reused until `Complete`.
    Call {
        /// Its name.
        id: CallId,
        /// What is asked.
        call: Call,
    },
    /// A call for a kernel request. With [`crate::Config::keeps_journal`], a new worker is given it again under the same
    /// number.
    Request {
        /// Number of the request, above 0. Calls of one request follow one another.
        request: u64,
        /// Name of the call.
        id: CallId,
        /// What is asked.
        call: Call,
    },
    /// After [`crate::ClientCore::successor`]: every call that was in flight has been repeated.
    AllCalled,
    /// The caller gives up. The call fails with `Interrupted` unless it is completed. Its numbered requests go on.
    Cancel { id: CallId },
    /// Answer to `SendMetadata`, or why there is none.
    MetadataAnswer {
        /// Which message.
        ticket: Ticket,
        result: Result<Answer, Failure>,
    },
    /// Answer to `SendChunk`, or why there is none.
    ChunkAnswer {
        /// Which message.
        ticket: Ticket,
        /// The answer, its bytes already checked against their sums.
        result: Result<ChunkReply, Failure>,
    },
    /// The mount is about to be taken down within a deadline. The kernel's dirty pages then pass the rate limits.
    Stopping,
    /// The kernel has turned out not to pass `sync` on. From now on, [`crate::Config::flush_on_close`] applies and no
    /// directory operation is asynchronous.
    FlushOnClose,
    /// Time has passed: at least once when the time of `SetTimer` is reached.
    Tick,
    /// The kernel cache is empty, as `Notice::VolumeRecalled` with this event asked.
    Invalidated {
        /// Of which notice.
        event: u64,
    },
    /// The kernel has written back its dirty pages, as `Notice::WriteBack` with this event asked.
    WrittenBack {
        /// Of which notice.
        event: u64,
    },
    /// Asks for one `Notice::Changes`, which subscribes the mount to its volume's changes.
    AwaitChanges {
        /// The position that the last notice has named.
        after: Option<holdfast_wire::changes::Cursor>,
        /// The leader may leave out the changes that concern none of these inodes.
        interest: Option<holdfast_wire::changes::Interest>,
        /// The mount subscribes only once the cluster has this.
        needs: Option<holdfast_wire::level::Feature>,
    },
    /// The kernel has the sizes that `Notice::Grown` with this event named.
    Raised {
        /// Of which notice.
        event: u64,
    },
}

/// Why a message has no answer. Its request may or may not take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// No connection, or it broke.
    #[error("unreachable")]
    Unreachable,
    /// The deadline passed.
    #[error("no answer in time")]
    TimedOut,
    /// The server's build does not know the request.
    #[error("the request is unsupported by its build; upgrade the servers before the mounts")]
    Unsupported,
    /// The answer cannot be decoded.
    #[error("its answer cannot be decoded; compare the builds with `holdfast admin upgrade status`")]
    Malformed,
    /// The server's build and ours have no protocol level in common.
    #[error(transparent)]
    Incompatible(holdfast_wire::build::Incompatible),
}

/// What is to be done, in this order.
#[derive(Debug)]
pub enum Effect {
    /// Changes to the recovery journal. The shell writes them all before it carries out any other effect of the step.
    Journal(Vec<Change>),
    /// Send a request to a metadata server. Exactly one `MetadataAnswer` is expected, at the deadline at the latest.
    SendMetadata {
        /// Name of the message.
        ticket: Ticket,
        /// The server to ask.
        server: ServerId,
        /// The message.
        envelope: Envelope,
        /// Why it is sent.
        reason: Reason,
        /// When to give up, on the clock of `step`.
        deadline: Instant,
    },
    /// Send a request to a storage node. Exactly one `ChunkAnswer` is expected, at the deadline at the latest.
    SendChunk {
        /// Name of the message.
        ticket: Ticket,
        /// The node and the request; sums are computed by [`ChunkCall::seal`], outside of the core.
        call: ChunkCall,
        /// When to give up, on the clock of `step`.
        deadline: Instant,
    },
    /// The answer to this message does not matter any more: it may be cancelled. No answer is expected; one is ignored.
    Forget {
        /// Which message.
        ticket: Ticket,
    },
    /// Invalidate the kernel cache before sending any request of this step or a later one. Only with
    /// [`crate::Config::expires_kernel_cache`].
    Expire(Expired),
    /// A call is answered.
    Complete {
        /// Which.
        id: CallId,
        /// Its answer.
        result: Result<Reply, ClientError>,
    },
    /// Something that concerns the mount as a whole.
    Notify(Notice),
    /// Give a `Tick` at this time; replaces the one before.
    SetTimer {
        /// When.
        at: Instant,
    },
}

/// Why the core sends a request to the metadata service. That tells the shell how to read a late answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// It opens, renews or ends the session, or gives up the volume lease. No call causes it.
    Session,
    /// It keeps the cluster map, or the knowledge of a leader, current.
    Map,
    /// It joins the volume, which may wait for other mounts.
    Attach,
    /// It waits for a lock or a file that a program has, for as long as that keeps it. [`Effect::Forget`] ends the wait.
    AwaitProgram,
    /// It waits for the end of a trim or a pause, or for a size that another host commits.
    AwaitEvent,
    /// It commits asynchronous directory operations, whose calls have returned.
    AsyncBatch,
    /// It reads or changes the namespace.
    Namespace,
}

/// What a subscriber hears. Times are by the leader's clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The answer.
    Changes {
        /// The next changes.
        batch: holdfast_wire::changes::Changes,
        /// No change from before this time is still to come, except for those of the last moment.
        complete_to: Option<holdfast_types::Timestamp>,
    },
    /// No other host can have changed anything up to this time. The answer follows when one can, at a new position.
    Alone(Option<holdfast_types::Timestamp>),
    /// The cluster's feature level is too low. The answer follows once it has risen.
    Unsupported,
}

/// Something that concerns the mount as a whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The volume lease is recalled, and [`crate::ClientCore::cache_ttl`] is zero from now on. Invalidate the kernel's
    /// names, attributes and pages, write back its mapped pages, and then pass `Invalidated`. Each event is announced
    /// once, and calls go on meanwhile. Pages under [`crate::PageLease::Suspended`] stay.
    VolumeRecalled {
        /// To be repeated in `Invalidated`.
        event: u64,
    },
    /// The core has a bug, and goes on because of [`crate::Config::follows_crash`]. It reports only the first.
    InvariantBroken {
        /// What should have held.
        invariant: &'static str,
    },
    /// The mount has the volume lease again.
    VolumeGranted,
    /// A snapshot is being taken. Have the kernel write back its dirty pages, and then pass `WrittenBack`. Only with
    /// [`crate::Config::kernel_write_back`].
    WriteBack {
        /// To be repeated in `WrittenBack`.
        event: u64,
    },
    /// The lease of a file that is open for writing is about to be released. Have the kernel write back the file's
    /// mapped pages, and then call `MappingsWrittenBack`. Only with [`crate::Config::writes_back_mappings`].
    WriteBackMappings {
        /// The file.
        inode: InodeId,
    },
    /// Takes the place of `WriteBackMappings` from feature level 6. Hold the file's new calls back, wait for those in
    /// progress, have the kernel write back and drop its pages, and then call `HandedOver`. Only with
    /// [`crate::Config::hands_over_files`].
    HandOver {
        /// The file.
        inode: InodeId,
        /// To be repeated in `HandedOver`.
        number: u64,
    },
    /// Other hosts have extended files that are open here. Raise the kernel's sizes, and then pass `Raised`: their
    /// calls wait for that. Only with [`crate::Config::expires_kernel_cache`].
    Grown {
        /// To be repeated in `Raised`.
        event: u64,
        files: Vec<GrownFile>,
    },
    /// Another host wants the token of a directory ([`crate::directory_locks`]). This repeats while it does.
    TokenWanted { directory: InodeId },
    /// The answer to `Input::AwaitChanges`, or why it has to wait.
    Changes(Heard),
    /// The session is over, for ever. All calls fail from now on.
    SessionOver {
        /// Why, for the log.
        reason: String,
        /// It was ended from here, by unmounting.
        unmounted: bool,
        /// Bytes that were written, not yet durable, and are lost. 0 after a clean unmount.
        lost_bytes: u64,
        /// Those that the mount still has, by file.
        lost: Vec<LostFile>,
        /// Asynchronous directory operations that were acknowledged and not committed. 0 after a clean unmount.
        lost_changes: usize,
    },
    /// The mount goes on under a new session. Nothing in the kernel cache may be used any more.
    Resumed {
        /// The new session.
        session: SessionId,
        /// The ended one.
        previous: SessionId,
        /// Why that ended, for the log.
        reason: String,
    },
    /// The mount has resumed without some acknowledged changes. The writes are to be quarantined.
    Dropped {
        /// The session that lost them.
        session: SessionId,
        /// Why it ended.
        reason: String,
        /// The writes, by file.
        lost: Vec<LostFile>,
        /// The number of asynchronous directory operations that may not have been committed.
        changes: usize,
    },
    /// The cluster does not answer, or does again: for the log.
    Reachable {
        /// Which of the two.
        reachable: bool,
        /// What is missing.
        detail: String,
    },
    /// A call has failed because another host uses its file: for the log.
    Refused {
        /// The file.
        inode: InodeId,
        /// `Busy` or `TextBusy`.
        error: NamespaceError,
        /// How long the call has waited for that host.
        waited: Duration,
    },
    /// Buffered bytes of a file could not be stored and are lost; the file's next write, fsync or close reports it.
    WriteLost {
        /// The file.
        inode: InodeId,
        /// Why.
        error: ClientError,
        /// Some of them may have been acknowledged. Otherwise only their own calls have failed.
        is_acknowledged: bool,
    },
    /// Acknowledged writes wait for space in the pool and new ones fail, or that is over: for the log.
    Holding {
        /// Which of the two.
        is_holding: bool,
    },
    /// The service has refused an acknowledged asynchronous directory operation: a fault in either.
    ChangeLost {
        /// What kind of change.
        change: &'static str,
        /// Why.
        error: ClientError,
    },
}

/// An open file that another host has extended, overwritten or truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrownFile {
    /// The file.
    pub inode: InodeId,
    /// Its committed size.
    pub size: u64,
}

/// What the kernel must stop using.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expired {
    /// The attributes of these inodes.
    Inodes(Vec<InodeId>),
    /// Names, present or absent, and the listings of their directories. `None`: all names, if the inode is a directory.
    Entries(Vec<(InodeId, Option<FileName>)>),
    /// The pages of these files, as far as their new state says.
    Pages(Vec<InodeId>, PageState),
    /// Everything, except the pages under [`crate::PageLease::Suspended`].
    All,
}

/// What becomes of a file's pages when all leases end at once. The rounds order a suspension and an earlier verdict,
/// which different threads may carry out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageState {
    /// They stay, but from this round on no call may rely on them. One of the other states follows.
    Suspended(u64),
    /// The file is unchanged and has a lease again. That ends the suspensions up to this round.
    Current(u64),
    /// The file may have changed, whatever its attributes say.
    Stale,
}
