//! A store in memory, and processes that can be paused or killed at any request to it.

use super::model::Volume;
use crate::bucket::Bucket;
use crate::error::{Error, Result};
use crate::format::{BackupId, Folder, Origin};
use crate::select::Selection;
use crate::store::{Listed, Store};
use crate::{Control, Created, Keep, Options, Prune, Pruned, Restored, Verified};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A repository's objects, and the options to open it with.
#[derive(Clone)]
pub struct World {
    pub objects: Arc<Mutex<BTreeMap<String, Bytes>>>,
    pub trouble: Arc<Mutex<Trouble>>,
    pub options: Options,
}

/// What goes wrong with requests.
#[derive(Default)]
pub struct Trouble {
    /// The most bytes that the store holds.
    pub capacity: Option<usize>,
    /// Of each so many requests, one fails: before it takes effect, or after.
    pub failing: Option<u64>,
    pub requests: u64,
    /// The writes that have failed, and may still arrive.
    pub delayed: Vec<(String, Bytes)>,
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
            trouble: Arc::default(),
            options: Options { create: true, pack_bytes: Some(pack_bytes), ..Options::default() },
        }
    }

    pub fn fork(&self) -> Self {
        Self {
            objects: Arc::new(Mutex::new(self.objects.lock().clone())),
            trouble: Arc::default(),
            options: self.options.clone(),
        }
    }

    /// Lets the delayed writes arrive.
    pub fn deliver(&self) {
        self.objects.lock().extend(self.trouble.lock().delayed.drain(..));
    }

    pub fn bytes(&self) -> usize {
        self.objects.lock().values().map(Bytes::len).sum()
    }

    fn connect(&self) -> Arc<Connection> {
        let allowed = watch::Sender::new(u64::MAX);
        let waiting = watch::Sender::new(0);
        Arc::new(Connection { world: self.clone(), steps: AtomicU64::new(0), allowed, waiting })
    }

    pub async fn change_key(&self, new: &str) -> Result<()> {
        crate::bucket::change_key(&*self.connect(), &self.options, new.as_bytes()).await
    }

    pub async fn try_open(&self) -> Result<Process> {
        let connection = self.connect();
        let trouble = std::mem::take(&mut *self.trouble.lock());
        let bucket = Bucket::open(Arc::clone(&connection) as Arc<dyn Store>, &self.options).await?;
        *self.trouble.lock() = trouble;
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
        self.back_up_as(volume, &Origin::default()).await
    }

    pub async fn back_up_as(&self, volume: &Volume, origin: &Origin) -> Result<Created> {
        crate::create::create(&self.bucket, Arc::new(volume.clone()), origin, &BTreeMap::new(), &Control::default())
            .await
    }

    pub async fn restore(&self, id: BackupId, salvage: bool) -> Result<(Volume, Restored)> {
        self.restore_only(id, None, salvage).await
    }

    pub async fn restore_only(
        &self,
        id: BackupId,
        only: Option<&Selection>,
        salvage: bool,
    ) -> Result<(Volume, Restored)> {
        let manifest = self.bucket.manifest(id).await?;
        let sink = Arc::new(Mutex::new(Volume::new()));
        let restored =
            crate::restore::restore(&self.bucket, &manifest, only, sink.clone(), salvage, &Control::default()).await?;
        let volume = sink.lock().clone();
        Ok((volume, restored))
    }

    /// Whether a backup restores to exactly this volume.
    pub async fn holds(&self, id: BackupId, volume: &Volume) -> bool {
        let restored = self.restore(id, false).await.inspect_err(|error| println!("{error}"));
        restored.is_ok_and(|(restored, _)| restored.contents() == volume.contents())
    }

    pub async fn ids(&self) -> Vec<BackupId> {
        self.bucket.listing().await.unwrap().ids().collect()
    }

    pub async fn verify(&self) -> Verified {
        self.try_verify().await.unwrap()
    }

    pub async fn try_verify(&self) -> Result<Verified> {
        let ids: Vec<BackupId> = self.bucket.listing().await?.ids().collect();
        crate::verify::verify(&self.bucket, &ids, false, &Control::default()).await
    }

    /// A prune that takes every other command for dead, as one with a wrong clock would.
    pub async fn prune(&self, remove: &[BackupId]) -> Result<Pruned> {
        self.prune_after(remove, Duration::ZERO).await
    }

    pub async fn prune_after(&self, remove: &[BackupId], abandon_after: Duration) -> Result<Pruned> {
        let wanted = Prune { remove: remove.to_vec(), abandon_after, ..Prune::default() };
        crate::prune::prune(&self.bucket, &wanted, &Control::default()).await
    }

    pub async fn prune_by(&self, keep: Keep, abandon_after: Duration) -> Result<Pruned> {
        let expired = keep.expired(&self.bucket.listing().await?.backups);
        crate::prune::prune(&self.bucket, &Prune { expired, abandon_after, ..Prune::default() }, &Control::default())
            .await
    }
}

/// A command that runs only when it is allowed to, and is killed when this is dropped.
pub struct Running<T>(Process, JoinHandle<T>);

impl<T: Send + 'static> Running<T> {
    pub async fn start<F: Future<Output = T> + Send + 'static>(
        world: &World,
        command: impl FnOnce(Process) -> F,
    ) -> Self {
        let process = world.open().await;
        drop(process.allow(0));
        Self(process.clone(), tokio::spawn(command(process)))
    }

    /// Returns the result if the command ends within these steps.
    pub async fn run(&mut self, steps: u64) -> Option<T> {
        let paused = self.0.allow(steps);
        tokio::select! {
            biased;
            result = &mut self.1 => Some(result.unwrap()),
            () = paused => None,
        }
    }
}

impl<T> Drop for Running<T> {
    fn drop(&mut self) {
        self.1.abort();
    }
}

fn refused() -> Error {
    Error::Store { action: "reach", object: "memory".into(), reason: "it is troubled".into() }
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
        async move {
            self.step().await;
            let (failure, takes_effect) = self.next_failure();
            let result = takes_effect.then(|| work(&mut self.world.objects.lock()));
            result.filter(|_| !failure).ok_or_else(refused)
        }
        .boxed()
    }

    /// Whether the next request fails, and whether it takes effect.
    fn next_failure(&self) -> (bool, bool) {
        let mut trouble = self.world.trouble.lock();
        trouble.requests += 1;
        let is_one_of = |times: u64| trouble.failing.is_some_and(|each| trouble.requests.is_multiple_of(each * times));
        (is_one_of(1), !is_one_of(2))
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
            let capacity = self.world.trouble.lock().capacity;
            if capacity.is_some_and(|capacity| self.world.bytes() + bytes.len() > capacity) {
                return Err(Error::Full { object: path.into(), reason: "it is full".into() });
            }
            if let Err(error) = self.with(|objects| _ = objects.insert(path.into(), torn)).await {
                self.world.trouble.lock().delayed.push((path.into(), bytes));
                return Err(error);
            }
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

    fn make_folders(&self) -> BoxFuture<'_, ()> {
        std::future::ready(()).boxed()
    }

    fn sweep(&self, folder: Folder, _: i64) -> BoxFuture<'_, Result<()>> {
        self.sync(folder)
    }
}
