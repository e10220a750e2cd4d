//! The tags of requests: which step continues when the answer arrives.

use crate::call::{Call, CallId, HandleId, OpenMode};
use crate::effect::Reason;
use crate::file::{Commit, Question};
use crate::journal::Origin;
use crate::lease::Leases;
use crate::lock::LockCall;
use crate::namespace::Changed;
use crate::rpc::Tag;
use crate::sink::Calls;
use holdfast_types::limits::LEASE_RENEWAL;
use holdfast_types::{ChunkIndex, Generation, InodeId, LogIndex, Sequence, Term};
use holdfast_wire::guard::Guard;
use holdfast_wire::lease::Release;
use holdfast_wire::lock::Lock;
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::{Outcome, SetAttributes};
use std::time::Duration;

/// How long the service may hold a request that waits for something by design.
const LONG_POLL: Duration = Duration::from_secs(10);

/// A `Call::Open`.
#[derive(Clone, Copy)]
pub(crate) struct OpenCall {
    pub id: CallId,
    pub inode: InodeId,
    pub mode: OpenMode,
}

/// A `Call::Execute`.
#[derive(Clone, Copy)]
pub(crate) struct ExecuteCall {
    pub id: CallId,
    pub handle: HandleId,
}

/// A page of the listing with which a turn in a directory begins.
#[derive(Clone, Copy)]
pub(crate) struct ListedPage {
    pub directory: InodeId,
    /// The position that it follows.
    pub after: u64,
    /// The index of the turn's grant.
    pub granted_at: LogIndex,
}

/// Of a request to the metadata service.
pub(crate) enum Purpose {
    Session(SessionPurpose),
    File(InodeId, FilePurpose),
    /// The outcome is the call's reply.
    Reply(CallId),
    /// The call is told only that it is done.
    Done(CallId),
    /// Records `strict_fence`, and then answers a `Call::Mount`.
    FenceStrictly(CallId),
    /// No call waits for the answer.
    HonorPageGuards,
    /// The answer only fills the cache.
    Prefetch,
    /// A listing that fills the cache, from after this position. The calls that miss in the directory wait for it.
    Listing(InodeId, u64),
    /// A request for a turn in this directory.
    Turn(InodeId),
    TurnListing(ListedPage),
    /// A request for a turn at all of this file.
    TurnBesideReaders(InodeId),
    /// A request for a lease on this file, without which its calls wait.
    TakeFile(InodeId),
    /// Asks whether the open policy lets a turn outlast a close.
    TurnPolicy(InodeId),
    /// A create that also opens the file.
    Create(CallId, Box<Call>),
    /// The open is recorded once more, after that create.
    OpenCreated(CallId, Box<(Call, Outcome)>),
    Open(OpenCall),
    /// The call waits for another host's close.
    AwaitOpen(CallId, Box<Call>),
    /// An open under a read lease is reported.
    RecordOpen(InodeId),
    /// A guard is set or cleared. `caller` waits to run the file.
    Guard {
        inode: InodeId,
        guard: Option<Guard>,
        caller: Option<ExecuteCall>,
    },
    /// A file that is open for writing is opened again, which may bring a delegation.
    Reopen(InodeId),
    /// A lookup of the name that a rename moves.
    RenameSource(CallId, Box<Call>),
    /// A lookup of the name that a call removes or replaces.
    RemovalTarget(CallId, Box<Call>),
    /// With the inode whose opens wait for it.
    Remove(CallId, Option<InodeId>),
    /// The attributes of a file that is not in use, before it is truncated.
    Truncate(CallId, Box<SetAttributes>),
    /// The size, before a read or a search without a lease.
    Size(CallId, Box<Call>),
    /// The attributes that decide about a call which has sent changes under an ended session.
    Inquiry(CallId),
    /// Whether a truncate has raced with a read or a search.
    ReadCheck(u64),
    SeekCheck(u64),
    /// The kind of an inode that is not open, before a lock call.
    LockTarget(CallId, Box<Call>),
    Lock(LockCall),
    AwaitLock(LockCall),
    HandOver(InodeId, Lock),
    AccessTimes,
    AsyncBatch,
    /// Announces the files of a round.
    Stage,
    SizeBatch(Vec<(InodeId, Commit)>),
    InodeNumbers,
    Space,
}

/// Of a request about the session or its leases.
pub(crate) enum SessionPurpose {
    Open,
    Attach,
    EndPredecessor,
    Renew {
        hold: Duration,
    },
    /// A poll for recalls while a renewal is held back.
    PollRecalls,
    Detach,
    Map {
        is_subscription: bool,
        /// The highest log index that the mount had seen before it asked.
        seen: LogIndex,
    },
    ReportUses,
    Acquire,
    /// A change of the files that the session may overwrite.
    Declare,
    /// The request for the write leases of a replay.
    Regain,
    /// The open of a file that another host may have leased while the mount was absent.
    Rejoin(InodeId),
    Release(Vec<Release>),
    /// A request of the previous worker's.
    Replay(Option<Origin>),
    /// A renewal while those are unanswered.
    RecoveryRenew,
    ListLeases,
    LocksRecorded,
    /// The query about suspended pages.
    Revalidate,
    /// The wait for sizes that other hosts commit.
    AwaitGrowth,
    /// The wait for the volume's changes.
    AwaitChanges,
    ReportWrites,
    /// A read whose answer must reach no cache.
    Peek(CallId),
    Flushed,
    Paused,
    /// A report under the rate limits.
    Spent,
}

impl SessionPurpose {
    fn reason(&self, request: &Request) -> Reason {
        match self {
            Self::Open
            | Self::Renew { .. }
            | Self::RecoveryRenew
            | Self::EndPredecessor
            | Self::PollRecalls
            | Self::ReportUses
            | Self::ReportWrites
            | Self::Spent
            | Self::Detach => Reason::Session,
            Self::Map { .. } => Reason::Map,
            Self::Attach => Reason::Attach,
            Self::AwaitGrowth | Self::AwaitChanges | Self::Paused => Reason::AwaitEvent,
            Self::Acquire
            | Self::Declare
            | Self::Regain
            | Self::Rejoin(_)
            | Self::ListLeases
            | Self::Revalidate
            | Self::Peek(_)
            | Self::LocksRecorded
            | Self::Flushed => Reason::Namespace,
            Self::Release(_) | Self::Replay(_) if matches!(request, Request::Mutate(_)) => Reason::Namespace,
            // The release of the volume lease is no mutation.
            Self::Release(_) | Self::Replay(_) => Reason::Session,
        }
    }
}

/// Of a request for which the release of a file's lease waits.
#[derive(Clone, Copy)]
pub(crate) enum FilePurpose {
    Set {
        id: CallId,
        is_part: bool,
    },
    Commit(Commit),
    CommitAndClose(Commit),
    Reserve,
    /// A reservation for appends, whose answer says where the file ends.
    ReserveEnd,
    /// A reservation beyond a lowered limit, for acknowledged writes.
    Overdraw,
    /// A count of blocks: for buffered writes, for `fallocate`, or to free them.
    Claim,
    Allocate,
    Free,
    /// The reservation for a copy.
    PrepareCopy,
    AwaitTrim,
    Refresh,
    /// `releases`: it also releases a size reservation.
    Close {
        releases: bool,
    },
}

impl Purpose {
    pub fn hold(&self) -> Option<Duration> {
        match self {
            Self::Session(SessionPurpose::Renew { hold }) => Some(*hold),
            Self::Session(SessionPurpose::RecoveryRenew | SessionPurpose::Paused | SessionPurpose::AwaitChanges) => {
                Some(LEASE_RENEWAL)
            }
            Self::Session(SessionPurpose::Attach | SessionPurpose::Map { is_subscription: true, .. })
            | Self::File(_, FilePurpose::Reserve | FilePurpose::ReserveEnd | FilePurpose::AwaitTrim)
            | Self::File(_, FilePurpose::PrepareCopy)
            | Self::AwaitOpen(..)
            | Self::Session(SessionPurpose::AwaitGrowth)
            | Self::AwaitLock(_) => Some(LONG_POLL),
            _ => None,
        }
    }

    pub fn file(&self) -> Option<InodeId> {
        if let Self::File(inode, _) | Self::HandOver(inode, _) | Self::TakeFile(inode) = self {
            Some(*inode)
        } else {
            None
        }
    }

    /// Whether its query only stands in for the cache, and so needs nothing newer than a lease would give.
    pub fn is_cache_miss(&self) -> bool {
        matches!(
            self,
            Self::Reply(_) | Self::Prefetch | Self::Listing(..) | Self::RenameSource(..) | Self::RemovalTarget(..)
        )
    }

    pub fn is_create(&self) -> bool {
        matches!(self, Self::Create(..) | Self::OpenCreated(..))
    }

    /// Renewals keep the session alive, other hosts wait for releases and for what holds those up, and long polls must
    /// be in place when their event comes. There are few of each at a time.
    pub fn is_urgent(&self, leases: &Leases) -> bool {
        use SessionPurpose::{Flushed, Paused, PollRecalls, RecoveryRenew, Release, Renew, ReportUses};
        matches!(
            self,
            Self::Session(Renew { .. } | RecoveryRenew | PollRecalls | ReportUses | Release(_))
                | Self::Session(SessionPurpose::AwaitGrowth | SessionPurpose::Spent | Flushed | Paused)
                | Self::Session(SessionPurpose::Declare | SessionPurpose::AwaitChanges | SessionPurpose::ReportWrites)
                | Self::RecordOpen(_)
                | Self::Guard { .. }
                | Self::AsyncBatch
                | Self::Stage
                | Self::SizeBatch(_)
                | Self::AwaitLock(_)
                | Self::AwaitOpen(..)
                | Self::File(_, FilePurpose::AwaitTrim)
        ) || is_recalled(leases, self.file())
    }
}

/// Whether other hosts may be waiting for a file.
fn is_recalled(leases: &Leases, file: Option<InodeId>) -> bool {
    file.is_some_and(|inode| leases.is_awaited(inode))
}

/// A purpose, and the circumstances in which its request began.
pub(crate) struct Tagged {
    pub purpose: Purpose,
    pub cache_epoch: u64,
    /// The term of the read leases that a renewal confirms, or of the lease that a query names; otherwise 0.
    pub term: Term,
    pub changed: Changed,
    /// The volume is shared, and the mount serves nothing of `changed` until the answer. That spares it a recall.
    pub bypasses_cache: bool,
    /// It has waited for the asynchronous operations before it.
    pub has_waited: bool,
}

impl Tag for Tagged {
    fn caller(&self) -> Option<CallId> {
        match self.purpose {
            Purpose::Reply(id) | Purpose::Done(id) | Purpose::Create(id, _) | Purpose::Remove(id, _) => Some(id),
            Purpose::File(_, FilePurpose::Set { id, .. }) => Some(id),
            _ => None,
        }
    }

    fn opens(&self) -> bool {
        self.purpose.is_create() || matches!(self.purpose, Purpose::Open(..))
    }

    fn is_abandoned(&self, calls: &Calls) -> bool {
        match self.purpose {
            Purpose::Reply(id) | Purpose::Create(id, _) | Purpose::Remove(id, _) => !calls.is_pending(id),
            _ => false,
        }
    }

    fn reason(&self, request: &Request) -> Reason {
        match &self.purpose {
            Purpose::Session(purpose) => purpose.reason(request),
            Purpose::AwaitOpen(..) | Purpose::AwaitLock(_) => Reason::AwaitProgram,
            Purpose::File(_, FilePurpose::AwaitTrim) => Reason::AwaitEvent,
            Purpose::AsyncBatch => Reason::AsyncBatch,
            _ => Reason::Namespace,
        }
    }

    fn leases(&self) -> (Term, Vec<InodeId>) {
        (self.term, self.changed.all().filter(|_| self.bypasses_cache).collect())
    }
}

/// Of a request to a storage node.
#[derive(Clone, Copy)]
pub(crate) enum StoragePurpose {
    /// `is_last`: the file ends with these bytes.
    Flush {
        inode: InodeId,
        start: u64,
        is_last: bool,
    },
    /// A file's content, before its create or truncation is committed.
    Stage(InodeId, Generation),
    Zero(InodeId),
    /// A part of a copy into this file, or the zeroing of a part that has failed.
    Copy(InodeId),
    Preallocate(InodeId, ChunkIndex),
    Survey(InodeId, Question),
    /// Whether a write has survived a concurrent truncate.
    Check(InodeId, Sequence),
    /// The deletion of a write whose generation a concurrent truncate has ended.
    Purge(InodeId, Sequence),
    /// Whether a change that this call has sent under an ended session was applied.
    Inquiry(CallId),
    Fetch(u64),
    Seek(u64, Question),
    /// A change of the previous worker's.
    Replay,
}

impl StoragePurpose {
    pub fn is_urgent(&self, leases: &Leases) -> bool {
        is_recalled(leases, self.file())
    }

    /// The file whose release waits for it.
    pub fn file(&self) -> Option<InodeId> {
        match *self {
            Self::Flush { inode, .. }
            | Self::Stage(inode, _)
            | Self::Zero(inode)
            | Self::Copy(inode)
            | Self::Preallocate(inode, _)
            | Self::Survey(inode, _)
            | Self::Check(inode, _)
            | Self::Purge(inode, _) => Some(inode),
            Self::Inquiry(_) | Self::Fetch(_) | Self::Seek(..) | Self::Replay => None,
        }
    }
}
