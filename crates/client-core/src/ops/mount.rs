//! The owners of a mount's state. Each keeps its own fields private.

use super::batch::{Linger, SizeBatch};
use super::purpose::{StoragePurpose, Tagged};
use crate::compat::Adapter;
use crate::config::Config;
use crate::file::{Buffer, Files, GrowthWatch, Guards, Mappings, MountLosses, Pages, Reads, Seeks, Space};
use crate::lease::{Leases, Session};
use crate::lock::Locks;
use crate::namespace::{AccessTimes, AsyncLog, Changes, NameCache, Staging, Walk};
use crate::pause::{Pause, SnapshotFlush};
use crate::recovery::{Attempt, Recovery};
use crate::rpc::{MetadataRpc, StorageRpc};
use crate::sink::Sink;
use holdfast_types::{Instant, Timestamp};
use holdfast_wire::lease::Scope;

pub(crate) struct Mount {
    pub config: Config,
    pub sink: Sink,
    pub metadata: MetadataRpc<Tagged>,
    pub storage: StorageRpc<StoragePurpose>,
    pub session: Session,
    pub leases: Leases,
    pub adapter: Adapter,
    pub names: NameCache,
    pub changes: Changes,
    pub walk: Walk,
    pub log: AsyncLog,
    pub log_linger: Linger,
    pub staging: Staging,
    pub sizes: SizeBatch,
    pub atimes: AccessTimes,
    pub files: Files,
    pub growth: GrowthWatch,
    pub buffer: Buffer,
    pub pages: Pages,
    pub reads: Reads,
    pub seeks: Seeks,
    pub space: Space,
    pub losses: MountLosses,
    pub locks: Locks,
    pub guards: Guards,
    pub mappings: Mappings,
    pub flush: SnapshotFlush,
    pub pause: Pause,
    pub recovery: Recovery,
    pub resume: Option<Box<Attempt>>,
}

impl Mount {
    pub fn new(config: Config, now: Instant, seed: u64) -> Self {
        Self {
            sink: Sink::new(&config, now, seed),
            metadata: MetadataRpc::new(&config),
            storage: StorageRpc::new(&config),
            session: Session::default(),
            leases: Leases::new(config.bugs),
            adapter: Adapter::default(),
            names: NameCache::new(config.metadata_cache_entries),
            changes: Changes::default(),
            walk: Walk::default(),
            log: AsyncLog::default(),
            log_linger: Linger::default(),
            staging: Staging::default(),
            sizes: SizeBatch::default(),
            atimes: AccessTimes::default(),
            files: Files::new(config.request_bytes),
            growth: GrowthWatch::default(),
            buffer: Buffer::new(&config),
            pages: Pages::new(config.read_cache_bytes),
            reads: Reads::new(&config),
            seeks: Seeks::default(),
            space: Space::new(config.client.exclusive),
            losses: MountLosses::default(),
            locks: Locks::new(config.bugs),
            guards: Guards::default(),
            mappings: Mappings::default(),
            flush: SnapshotFlush::default(),
            pause: Pause::default(),
            recovery: Recovery::default(),
            resume: None,
            config,
        }
    }

    /// Starts afresh after a session, with the same calls, unreported losses and counters. Returns the old state.
    pub fn reset(&mut self) -> Self {
        let config = Config { servers: self.metadata.cluster.servers().to_vec(), ..self.config.clone() };
        let mut old = std::mem::replace(self, Self::new(config, self.now(), 0));
        std::mem::swap(&mut self.sink, &mut old.sink);
        std::mem::swap(&mut self.losses, &mut old.losses);
        std::mem::swap(&mut self.guards, &mut old.guards);
        self.guards.on_session_ended();
        self.leases.hits = old.leases.hits;
        self.sink.end_session();
        old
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
    pub fn awaits_batches(&self) -> bool {
        self.sink.calls.any_pending()
            || self.is_draining()
            || self.is_recovering()
            || self.pause.holds_calls()
            || self.leases.table.draining().next().is_some()
    }

    /// Whether the volume is known to have a size limit.
    pub fn is_limited(&self) -> bool {
        self.log.found_limit() || self.session.was_limited()
    }
}
