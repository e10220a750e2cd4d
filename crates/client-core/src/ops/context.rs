//! The owners of a mount's state, in groups that steps use together. Each owner keeps its own fields private.
//!
//! | steps | [`Context`] | [`FileData`] | [`Writes`] | [`Sharing`] |
//! | --- | --- | --- | --- | --- |
//! | requests for leases, prefetching | yes | | | |
//! | reads, searches, the caches | yes | yes | | |
//! | writes, sizes, changes of names | yes | yes | yes | |
//! | locks, guards, recalls | yes | yes | | yes |
//! | renewals, recovery | yes | yes | yes | yes |
//!
//! A step that needs only one owner of a group takes that owner.

use super::batch::{Linger, SizeBatch};
use super::purpose::{StoragePurpose, Tagged};
use crate::config::Config;
use crate::file::{Buffer, Files, Guards, Mappings, MountLosses, Pages, Reads, Seeks, Space};
use crate::lease::{Leases, Session};
use crate::lock::Locks;
use crate::namespace::{AccessTimes, AsyncLog, Changes, NameCache, Staging};
use crate::pause::{Pause, SnapshotFlush};
use crate::recovery::{Attempt, Recovery};
use crate::rpc::{MetadataRpc, StorageRpc};
use crate::sink::Sink;
use holdfast_types::{Instant, Timestamp};
use holdfast_wire::lease::Scope;

/// What it takes to send a request to the metadata service. The leases and the recovery decide how it is tagged, it
/// may have to wait for the log, and the cache must not serve what it changes.
pub(crate) struct Context {
    pub config: Config,
    pub sink: Sink,
    pub metadata: MetadataRpc<Tagged>,
    pub session: Session,
    pub leases: Leases,
    pub recovery: Recovery,
    pub resume: Option<Box<Attempt>>,
    pub names: NameCache,
    pub changes: Changes,
    pub log: AsyncLog,
}

impl Context {
    pub fn new(config: Config, now: Instant, seed: u64) -> Self {
        Self {
            sink: Sink::new(&config, now, seed),
            metadata: MetadataRpc::new(&config),
            session: Session::default(),
            leases: Leases::new(config.bugs),
            recovery: Recovery::default(),
            resume: None,
            names: NameCache::new(config.metadata_cache_entries),
            changes: Changes::default(),
            log: AsyncLog::default(),
            config,
        }
    }

    pub fn now(&self) -> Instant {
        self.sink.now()
    }

    /// The time for a change, by the metadata leader's clock.
    pub fn stamp(&mut self) -> Timestamp {
        self.session.clock.stamp(self.sink.now())
    }

    /// Whether the mount is taking over from a previous worker or session. No call begins meanwhile.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_active() || self.resume.is_some()
    }

    /// Whether another host, or an unmount, waits for everything to be committed.
    pub fn is_draining(&self) -> bool {
        self.leases.table.is_ending(Scope::Volume) || self.session.is_leaving()
    }

    /// Whether a call, another host or a snapshot may be waiting for a batch. Any pending call counts, because calls
    /// depend on batches in many ways.
    pub fn awaits_batches(&self, pause: &Pause) -> bool {
        self.sink.calls.any_pending()
            || self.is_draining()
            || self.is_recovering()
            || pause.holds_calls()
            || self.leases.table.draining().next().is_some()
    }

    /// Whether the volume is known to have a size limit.
    pub fn is_limited(&self) -> bool {
        self.log.found_limit() || self.session.was_limited()
    }
}

/// The files in use, and their bytes in memory or on the way to and from storage. A change of a file outdates its
/// pages and its reads in flight, and a request to storage depends on the file's lease.
pub(crate) struct FileData {
    pub files: Files,
    pub pages: Pages,
    pub reads: Reads,
    pub seeks: Seeks,
    pub buffer: Buffer,
    pub atimes: AccessTimes,
    pub storage: StorageRpc<StoragePurpose>,
}

impl FileData {
    pub fn new(config: &Config) -> Self {
        Self {
            files: Files::new(config.request_bytes),
            pages: Pages::new(config.read_cache_bytes),
            reads: Reads::new(config),
            seeks: Seeks::default(),
            buffer: Buffer::new(config),
            atimes: AccessTimes::default(),
            storage: StorageRpc::new(config),
        }
    }
}

/// What follows from answering a change before it is committed: the space that it needs, the batch that commits it,
/// the snapshots that wait for it, and the report if it is lost.
pub(crate) struct Writes {
    pub space: Space,
    pub staging: Staging,
    pub log_linger: Linger,
    pub sizes: SizeBatch,
    pub snapshot_flush: SnapshotFlush,
    pub pause: Pause,
    pub losses: MountLosses,
}

impl Writes {
    pub fn new(config: &Config) -> Self {
        Self {
            space: Space::new(config.client.exclusive),
            staging: Staging::default(),
            log_linger: Linger::default(),
            sizes: SizeBatch::default(),
            snapshot_flush: SnapshotFlush::default(),
            pause: Pause::default(),
            losses: MountLosses::default(),
        }
    }
}

/// What keeps programs on different hosts apart. The service must have it on record before a lease is released.
pub(crate) struct Sharing {
    pub locks: Locks,
    pub guards: Guards,
    pub mappings: Mappings,
}

impl Sharing {
    pub fn new(config: &Config) -> Self {
        Self { locks: Locks::new(config.bugs), guards: Guards::default(), mappings: Mappings::default() }
    }
}
