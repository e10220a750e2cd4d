//! What a mount's owner gives the client, and why a mount may be refused.

use crate::metrics::Metrics;
use crate::traces::RequestTraces;
use crate::waits::Wait;
use holdfast_cache::DiskCache;
use holdfast_client_core::recovery_journal::Change;
use holdfast_client_core::{ClientError, Config, Expired};
use holdfast_wire::codec::CodecError;
use holdfast_wire::metadata::ClientRecord;
use std::sync::Arc;
use tokio::sync::watch;

/// What to mount, and how.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// The core's settings. The client sets `servers`, `nonce`, what it reads from the host, and what follows from the
    /// fields below.
    pub config: Config,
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
            config: Config::new(volume, client, Vec::new(), 0),
            disk_cache: None,
            metrics: Arc::new(Metrics::unseen()),
            traces: Arc::default(),
            waits: watch::Sender::default(),
            journal: None,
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
