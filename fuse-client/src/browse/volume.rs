//! The snapshots as a [`Volume`], so that their calls get the root squash and the signals of any other.

use super::browsers::Browsers;
use super::catalog::{Catalog, Entry};
use super::nodes::is_browsed;
use super::tree::Tree;
use crate::journal::Store;
use crate::volume::{Done, Volume};
use foldhash::HashMap;
use holdfast_client::{Browsing, Call, CallId, Client, ClientError, MountOptions};
use holdfast_types::size::MIB;
use holdfast_types::{FileName, InodeId, SessionId};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A browser's cache of file data: room for the read-ahead of a few files. The kernel keeps what has been read.
const READ_CACHE_BYTES: u64 = 32 * MIB;
/// A browser's cached names and attributes. All browsers together have as many as a mount.
const METADATA_CACHE_ENTRIES: usize = 50_000;

/// What the snapshots take from their mount.
pub(crate) struct Settings {
    /// The mounted directory.
    pub root: InodeId,
    /// The identity, zone and cache size for a browser, and the deadline of a `soft` mount.
    pub options: MountOptions,
    pub store: Option<Arc<Store>>,
}

/// The snapshots of a mounted volume. Until the first call it has no task and sends nothing.
pub(crate) struct SnapshotVolume {
    tree: Arc<Tree>,
    soft: Option<Duration>,
    runtime: Handle,
    call_next: AtomicU64,
    /// Dropping a sender cancels its call.
    waiting: Arc<Mutex<HashMap<CallId, oneshot::Sender<()>>>>,
}

impl SnapshotVolume {
    /// `on_doubt` gets the name of a snapshot that may just have gone, and must not block. Needs a tokio runtime.
    pub fn new(parent: Client, settings: Settings, on_doubt: impl Fn(&FileName) + Send + Sync + 'static) -> Self {
        let Settings { root, mut options, store } = settings;
        let soft = options.config.soft.take();
        options.config.relatime = false;
        options.config.read_cache_bytes = options.config.read_cache_bytes.min(READ_CACHE_BYTES);
        options.config.metadata_cache_entries = METADATA_CACHE_ENTRIES;
        let browsing = Arc::new(Browsing::of(parent));
        let catalog = Catalog::new(store);
        if catalog.is_used() {
            let browsing = browsing.clone();
            tokio::spawn(async move {
                if let Err(error) = browsing.close_all().await {
                    tracing::debug!(%error, "cannot end the browsers of the previous worker");
                }
            });
        }
        let catalog = Arc::new(Mutex::new(catalog));
        let doubted = catalog.clone();
        let on_end = move |entry: &Entry| {
            doubted.lock().expire(Instant::now());
            on_doubt(&entry.name);
        };
        let browsers = Browsers::new(browsing.clone(), options, Box::new(on_end));
        let tree = Arc::new(Tree { browsing, catalog, browsers, root });
        Self { tree, soft, runtime: Handle::current(), call_next: AtomicU64::new(1), waiting: Arc::default() }
    }

    /// The inode number that programs see for a node, or for an inode of the live volume.
    pub fn number_of(&self, node: InodeId) -> InodeId {
        if is_browsed(node) { self.tree.catalog.lock().number_of(node) } else { node }
    }
}

impl Volume for SnapshotVolume {
    fn call(&self, call: Call, done: Done) -> CallId {
        let id = CallId(self.call_next.fetch_add(1, Ordering::Relaxed));
        let tree = self.tree.clone();
        let mut answer = Box::pin(async move { tree.answer(call).await });
        // An answer from memory needs no other thread.
        let first = {
            let _runtime = self.runtime.enter();
            answer.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        };
        if let Poll::Ready(result) = first {
            done(result);
            return id;
        }
        let (cancel, cancelled) = oneshot::channel();
        self.waiting.lock().insert(id, cancel);
        let waiting = self.waiting.clone();
        let soft = self.soft;
        self.runtime.spawn(async move {
            let result = tokio::select! {
                biased;
                result = answer => result,
                _ = cancelled => Err(ClientError::Interrupted),
                () = tokio::time::sleep(soft.unwrap_or_default()), if soft.is_some() => Err(ClientError::TimedOut),
            };
            waiting.lock().remove(&id);
            done(result);
        });
        id
    }

    fn cancel(&self, id: CallId) {
        self.waiting.lock().remove(&id);
    }

    fn has_outage(&self) -> bool {
        self.tree.browsing.parent().has_outage() || self.tree.browsers.has_outage()
    }

    fn awaits_program(&self, _id: CallId) -> bool {
        false
    }

    fn session(&self) -> Option<SessionId> {
        None
    }

    fn cache_ttl(&self) -> Duration {
        Duration::ZERO
    }

    fn is_immutable(&self) -> bool {
        true
    }

    fn invalidated(&self, _event: u64) {}
}
