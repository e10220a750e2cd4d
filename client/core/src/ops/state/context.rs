//! The owners of a mount's state, in groups. Each owner keeps its own fields private.
//!
//! A step's parameters say what it can change. It takes the least of these that will do:
//!
//! | parameter | the step can | taken by |
//! | --- | --- | --- |
//! | single owners | change those that it has by `&mut` | steps that need few |
//! | a [`Requester`](super::requester::Requester) | send requests, and act under the leases that the mount has | the steps of calls |
//! | the [`Context`] | also change the session, the recovery and the leases themselves | their steps, and the routing |
//!
//! Likewise, a step that needs one owner of [`FileData`] or [`Sharing`] takes that owner, and one that needs more takes
//! the group. The owners of [`PendingWrites`] have less in common, so a step takes that group only in place of a
//! long list.
//!
//! The groups keep no invariant of their own. Their fields are public so that a step can borrow several at once.

use super::batch::{Linger, SizeBatch};
use super::purpose::{StoragePurpose, Tagged};
use crate::call::CallId;
use crate::config::Config;
use crate::feed::Feed;
use crate::file::{Buffer, Files, Guards, LateReleases, Mappings, MountLosses, Seeks, Space, Stores};
use crate::lease::{LeaseDemand, Leases, Session, SuspendedPages, Turns};
use crate::lock::Locks;
use crate::namespace::{AccessTimes, AsyncLog, Changes, NameCache, Staging};
use crate::order::{Barriers, Closes, EarlyUnlocks, Waiters};
use crate::pause::Pause;
use crate::recovery::{Attempt, Notes, Recovery};
use crate::rpc::{MetadataRpc, StorageRpc};
use crate::sink::Sink;
use holdfast_types::Instant;
use std::collections::BTreeMap;

/// The mount's side of its session with the metadata service.
pub(crate) struct Context {
    pub config: Config,
    pub sink: Sink,
    pub metadata: MetadataRpc<Tagged>,
    pub session: Session,
    pub leases: Leases,
    pub demand: LeaseDemand,
    pub turns: Turns,
    pub suspended: SuspendedPages,
    pub recovery: Recovery,
    pub resume: Option<Box<Attempt>>,
    pub notes: Notes,
    pub names: NameCache,
    pub changes: Changes,
    pub log: AsyncLog,
    pub closes: Closes,
    pub waiters: Waiters,
    pub barriers: Barriers,
}

impl Context {
    pub fn new(config: Config, now: Instant, seed: u64) -> Self {
        Self {
            sink: Sink::new(&config, now, seed),
            metadata: MetadataRpc::new(&config),
            session: Session::default(),
            leases: Leases::new(config.bugs),
            demand: LeaseDemand::default(),
            turns: Turns::default(),
            suspended: SuspendedPages::default(),
            recovery: Recovery::default(),
            resume: None,
            notes: Notes::default(),
            names: NameCache::new(config.metadata_cache_entries),
            changes: Changes::default(),
            log: AsyncLog::default(),
            closes: Closes::default(),
            waiters: Waiters::default(),
            barriers: Barriers::default(),
            config,
        }
    }

    pub fn now(&self) -> Instant {
        self.sink.now()
    }

    /// Whether the mount is taking over from a previous worker or session. No call begins meanwhile.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_active() || self.resume.is_some()
    }
}

/// The files in use, and what follows their bytes: searches, the limits of the write buffer, access times, and the
/// requests to storage.
pub(crate) struct FileData {
    pub files: Files,
    pub seeks: Seeks,
    pub buffer: Buffer,
    pub atimes: AccessTimes,
    pub storage: StorageRpc<StoragePurpose>,
    /// For each call that asks about an ended session's changes: which of them were applied, as far as it knows.
    pub inquiries: BTreeMap<CallId, Vec<bool>>,
}

impl FileData {
    pub fn new(config: &Config) -> Self {
        Self {
            files: Files::new(config),
            seeks: Seeks::default(),
            buffer: Buffer::new(config),
            atimes: AccessTimes::default(),
            storage: StorageRpc::new(config),
            inquiries: BTreeMap::new(),
        }
    }
}

/// What follows from answering a change before it is committed: the space that it needs, the batch that commits it,
/// the pause that waits for it, and the report if it is lost.
pub(crate) struct PendingWrites {
    pub space: Space,
    pub staging: Staging,
    pub log_linger: Linger,
    pub sizes: SizeBatch,
    pub pause: Pause,
    pub losses: MountLosses,
    pub late_releases: LateReleases,
}

impl PendingWrites {
    pub fn new(config: &Config) -> Self {
        Self {
            space: Space::new(config.client.exclusive),
            staging: Staging::default(),
            log_linger: Linger::default(),
            sizes: SizeBatch::default(),
            pause: Pause::default(),
            losses: MountLosses::default(),
            late_releases: LateReleases::default(),
        }
    }
}

/// What keeps programs on different hosts apart. The service must have it on record before a lease is released.
pub(crate) struct Sharing {
    pub locks: Locks,
    pub unlocks: EarlyUnlocks,
    pub guards: Guards,
    pub mappings: Mappings,
    pub stores: Stores,
    pub feed: Feed,
}

impl Sharing {
    pub fn new(config: &Config) -> Self {
        Self {
            locks: Locks::new(config.bugs),
            unlocks: EarlyUnlocks::default(),
            guards: Guards::default(),
            mappings: Mappings::default(),
            stores: Stores::default(),
            feed: Feed::default(),
        }
    }
}
