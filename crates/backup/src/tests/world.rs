//! A store in memory, and processes that can be paused or killed at any request to it.

use super::model::Volume;
use crate::bucket::Bucket;
use crate::error::Result;
use crate::format::{BackupId, Folder, Origin};
use crate::store::{Listed, Store};
use crate::{Control, Created, Options, Prune, Pruned, Restored, Verified};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;

/// A repository's objects, and the options to open it with.
#[derive(Clone)]
pub struct World {
    objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    pub options: Options,
}

/// One process's connection. Its writes and listings are not atomic, and its clock stands still.
struct Connection {
    world: World,
    steps: AtomicU64,
    /// The steps that it may take.
    allowed: watch::Sender<u64>,
    /// The latest step that has begun to wait.
    waiting: watch::Sender<u64>,
}

#[derive(Clone)]
pub struct Process {
    pub bucket: Arc<Bucket>,
    connection: Arc<Connection>,
}

impl World {
    pub fn new(pack_bytes: u64) -> Self {
        Self {
            objects: Arc::default(),
            options: Options { create: true, pack_bytes: Some(pack_bytes), ..Options::default() },
        }
    }

    pub fn fork(&self) -> Self {
        Self { objects: Arc::new(Mutex::new(self.objects().clone())), options: self.options.clone() }
    }

    pub fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.objects.lock().unwrap()
    }

    pub fn bytes(&self) -> usize {
        self.objects().values().map(Bytes::len).sum()
    }

    pub async fn try_open(&self) -> Result<Process> {
        let (allowed, waiting) = (watch::Sender::new(u64::MAX), watch::Sender::new(0));
        let connection = Arc::new(Connection { world: self.clone(), steps: AtomicU64::new(0), allowed, waiting });
        let bucket = Bucket::open(Arc::clone(&connection) as Arc<dyn Store>, &self.options).await?;
        Ok(Process { bucket: Arc::new(bucket), connection })
    }

    pub async fn open(&self) -> Process {
        self.try_open().await.unwrap()
    }
}

impl Process {
    /// Lets it take this many more steps. Resolves when it wants another.
    pub fn allow(&self, steps: u64) -> BoxFuture<'static, ()> {
        let connection = &self.connection;
        let allowed = connection.steps.load(SeqCst).min(*connection.allowed.borrow()) + steps;
        connection.allowed.send_replace(allowed);
        let mut waiting = connection.waiting.subscribe();
        async move { _ = waiting.wait_for(|step| *step > allowed).await.is_ok() }.boxed()
    }

    pub async fn back_up(&self, volume: &Volume) -> Result<Created> {
        let (origin, labels) = (Origin::default(), BTreeMap::new());
        crate::create::create(&self.bucket, Arc::new(volume.clone()), &origin, &labels, &Control::default()).await
    }

    pub async fn restore(&self, id: BackupId, salvage: bool) -> Result<(Volume, Restored)> {
        let (manifest, sink) = (self.bucket.complete_manifest(id).await?, Arc::new(Mutex::new(Volume::new())));
        let restored =
            crate::restore::restore(&self.bucket, &manifest, sink.clone(), salvage, &Control::default()).await?;
        let volume = sink.lock().unwrap().clone();
        Ok((volume, restored))
    }

    /// Whether a backup restores to exactly this volume.
    pub async fn holds(&self, id: BackupId, volume: &Volume) -> bool {
        let restored = self.restore(id, false).await.inspect_err(|error| println!("{error}"));
        restored.is_ok_and(|(restored, _)| restored.contents() == volume.contents())
    }

    pub async fn ids(&self) -> Vec<BackupId> {
        let listing = self.bucket.listing().await.unwrap();
        listing.backups.iter().map(|backup| backup.id).chain(listing.unreadable).collect()
    }

    pub async fn verify(&self) -> Verified {
        crate::verify::verify(&self.bucket, &self.ids().await, false, &Control::default()).await.unwrap()
    }

    /// A prune that takes every other command for dead, as one with a wrong clock would.
    pub async fn prune(&self, remove: &[BackupId]) -> Result<Pruned> {
        self.prune_after(remove, Duration::ZERO).await
    }

    pub async fn prune_after(&self, remove: &[BackupId], abandon_after: Duration) -> Result<Pruned> {
        crate::prune::prune(&self.bucket, &Prune { remove: remove.to_vec(), abandon_after }, &Control::default()).await
    }
}

impl Connection {
    async fn step(&self) {
        let step = self.steps.fetch_add(1, SeqCst) + 1;
        if step > *self.allowed.borrow() {
            self.waiting.send_replace(step);
            _ = self.allowed.subscribe().wait_for(|allowed| *allowed >= step).await.is_ok();
        }
    }

    fn with<'a, T: Send + 'a>(
        &'a self,
        work: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        self.step().map(move |()| Ok(work(&mut self.world.objects()))).boxed()
    }

    fn list_half(&self, folder: Folder, half: bool) -> BoxFuture<'_, Result<Vec<Listed>>> {
        let listed = move |(path, bytes): (&String, &Bytes)| {
            let name = path.strip_prefix(&folder.path("")).filter(|name| (*name < "8") == half)?;
            Some(Listed { name: name.into(), bytes: bytes.len() as u64, modified_ms: 0 })
        };
        self.with(move |objects| objects.iter().filter_map(listed).collect())
    }
}

impl Store for Connection {
    fn url(&self) -> &str {
        "memory"
    }

    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        async move {
            let torn = bytes.slice(..bytes.len() / 2);
            self.with(|objects| _ = objects.insert(path.into(), torn)).await?;
            self.with(|objects| _ = objects.get_mut(path).map(|object| *object = bytes)).await
        }
        .boxed()
    }

    fn put_new<'a>(&'a self, path: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        self.with(move |objects| _ = objects.entry(path.into()).or_insert(bytes))
    }

    fn get<'a>(&'a self, path: &'a str, limit: u64) -> BoxFuture<'a, Result<Option<Bytes>>> {
        let bounded = move |bytes: &Bytes| if bytes.len() as u64 > limit { Bytes::new() } else { bytes.clone() };
        self.with(move |objects| objects.get(path).map(bounded))
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        let part = move |bytes: &Bytes| {
            bytes.slice(bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize))
        };
        self.with(move |objects| objects.get(path).map(part))
    }

    fn list(&self, folder: Folder) -> BoxFuture<'_, Result<Vec<Listed>>> {
        async move { Ok([self.list_half(folder, true).await?, self.list_half(folder, false).await?].concat()) }.boxed()
    }

    fn delete<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<()>> {
        self.with(move |objects| _ = objects.remove(path))
    }

    fn sync(&self, _: Folder) -> BoxFuture<'_, Result<()>> {
        std::future::ready(Ok(())).boxed()
    }

    fn sweep(&self, folder: Folder, _: i64) -> BoxFuture<'_, Result<()>> {
        self.sync(folder)
    }
}
