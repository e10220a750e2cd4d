//! What a mount's owner gives the client, and why a mount may be refused.

use crate::metrics::Metrics;
use crate::traces::RequestTraces;
use crate::waits::Wait;
use holdfast_cache::DiskCache;
use holdfast_client_core::recovery_journal::Change;
use holdfast_client_core::{ClientError, Expired};
use holdfast_wire::codec::CodecError;
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::predecessor::Predecessor;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// What to mount, and how.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// Name of the volume.
    pub volume: String,
    /// The client's identity, as administrators see it.
    pub client: ClientRecord,
    /// See [`crate::Config::predecessors`].
    pub predecessors: Vec<Predecessor>,
    /// Refuse all changes.
    pub read_only: bool,
    /// Calls fail with `TimedOut` after waiting this long for the cluster. `None`: they wait forever.
    pub soft: Option<Duration>,
    /// Maximum bytes of unflushed writes. `None`: 256 MiB.
    pub write_buffer_bytes: Option<u64>,
    /// Maximum bytes of cached file data. `None`: 64 MiB.
    pub read_cache_bytes: Option<u64>,
    /// Maximum cached names and attributes. `None`: 400,000.
    pub metadata_cache_entries: Option<usize>,
    /// How long a write may stay buffered. `None`: 1 s.
    pub writeback_delay: Option<Duration>,
    /// After the session has ended, calls block until they are cancelled instead of failing.
    pub block_when_over: bool,
    /// Reads update the access time by the rules of `relatime`.
    pub relatime: bool,
    /// Namespace changes are durable when they return, even while this mount has the volume lease.
    pub dirsync: bool,
    /// See [`crate::Config::flush_on_close`].
    pub flush_on_close: bool,
    /// See [`crate::Config::strict_fence`].
    pub strict_fence: bool,
    /// See [`crate::Config::kernel_write_back`].
    pub kernel_write_back: bool,
    /// See [`crate::Config::zone`].
    pub zone: Option<String>,
    /// The host's disk cache. `None`: every read goes to a storage node.
    pub disk_cache: Option<Arc<DiskCache>>,
    /// Where calls and messages are counted.
    pub metrics: Arc<Metrics>,
    /// The traces that calls join.
    pub traces: Arc<RequestTraces>,
    /// Receives what the mount is waiting for, also before it has attached.
    pub waits: watch::Sender<Vec<Wait>>,
    /// The recovery journal from which a new worker resumes the mount. `None`: the mount ends with this process.
    pub journal: Option<Arc<dyn RecoveryJournal>>,
    /// See [`holdfast_client_core::Config::follows_crash`].
    pub follows_crash: bool,
    /// Invalidates the kernel's cache, which may keep replies for [`crate::Client::leased_for`]. `None`: no such cache.
    pub invalidator: Option<Arc<dyn CacheInvalidator>>,
}

/// The recovery journal: stores what a new worker needs to resume the mount.
pub trait RecoveryJournal: std::fmt::Debug + Send + Sync + 'static {
    /// Applies the changes atomically, in storage that outlives this process, before returning. Must not block.
    fn remember(&self, changes: Vec<Change>);
}

/// Invalidates the kernel's cache.
pub trait CacheInvalidator: std::fmt::Debug + Send + Sync + 'static {
    /// Invalidates `expired`, also in replies being written concurrently. Must neither wait for a call nor make one.
    fn expire(&self, expired: &Expired);
}

impl MountOptions {
    /// A hard, writable mount with the usual limits.
    pub fn new(volume: impl Into<String>, client: ClientRecord) -> Self {
        Self {
            volume: volume.into(),
            client,
            predecessors: Vec::new(),
            read_only: false,
            soft: None,
            write_buffer_bytes: None,
            read_cache_bytes: None,
            metadata_cache_entries: None,
            writeback_delay: None,
            block_when_over: false,
            relatime: true,
            dirsync: false,
            flush_on_close: false,
            strict_fence: false,
            kernel_write_back: false,
            zone: None,
            disk_cache: None,
            metrics: Arc::new(Metrics::unseen()),
            traces: Arc::default(),
            waits: watch::Sender::default(),
            journal: None,
            follows_crash: false,
            invalidator: None,
        }
    }
}

/// Why a volume cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// The certificate or key is unusable.
    #[error("cannot use the certificate: {0}")]
    Identity(String),
    /// The cluster refused the mount.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The recovery journal cannot be decoded, because another release wrote it.
    #[error("cannot read the previous worker's recovery journal: {0}")]
    Journal(#[from] CodecError),
}
