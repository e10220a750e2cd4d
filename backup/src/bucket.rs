//! An open repository's objects: its configuration, its markers and its manifests.
//!
//! Invariant: a backup is complete if it has two of these: its manifest, its marker in [`Folder::Backups`], and its marker
//! in [`Folder::Confirmed`].

use crate::control::compute;
use crate::error::{Error, Result, unless_full};
use crate::format::{Backup, BackupId, CONFIGS, Config, Folder, Keys, Manifest, PACK_BYTES_MAX};
use crate::keep;
use crate::location::Options;
use crate::store::{Listed, Store};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use holdfast_wire::branches::Position;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The most small requests in flight. Enough to hide the latency of a distant server.
pub const REQUESTS: usize = 32;
/// The largest configuration or manifest. Labels take 16 KiB at most.
const SMALL_BYTES_MAX: u64 = 256 << 10;

/// The bytes of objects that have travelled, without the protocol's overhead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// To the repository.
    pub sent: u64,
    /// From the repository.
    pub received: u64,
}

/// A repository's complete backups.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Oldest first. Those of one volume are in the order of its history.
    pub backups: Vec<Backup>,
    /// Those whose manifest is damaged or missing.
    pub unreadable: Vec<BackupId>,
    /// Those that have lost both markers. The next backup or prune lists them again if they are whole.
    pub unmarked: Vec<BackupId>,
    /// The states that the operator has given up.
    pub accepted: Vec<Position>,
}

pub struct Bucket {
    store: Arc<dyn Store>,
    config: Config,
    keys: Keys,
    is_new: bool,
    /// The copies of the configuration that are damaged or missing.
    bad_configs: Vec<&'static str>,
    pack_bytes: Option<u64>,
    sent: AtomicU64,
    received: AtomicU64,
}

impl Bucket {
    pub async fn open(store: Arc<dyn Store>, options: &Options) -> Result<Self> {
        if options.pack_bytes.is_some_and(|bytes| !(1024..=PACK_BYTES_MAX).contains(&bytes)) {
            return Err(Error::Invalid("the pack size must be between 1 KiB and 64 MiB".into()));
        }
        let (mut config, mut bad_configs) = read_config(&*store).await?;
        let is_new = config.is_none();
        if is_new {
            start(&*store, options).await?;
            (config, bad_configs) = read_config(&*store).await?;
        }
        let config = config.ok_or_else(|| lost_config(&*store))?;
        options.check_found(store.url(), config.id())?;
        let locked = config.clone();
        let key = options.key.clone();
        let keys = compute(usize::MAX, move || locked.unlock(key.as_deref())).await??;
        if options.create {
            store.make_folders().await;
            for path in std::mem::take(&mut bad_configs) {
                if unless_full(store.put(path, config.encode()).await)?.is_none() {
                    bad_configs.push(path);
                }
            }
        }
        Ok(Self {
            store,
            config,
            keys,
            is_new,
            bad_configs,
            pack_bytes: options.pack_bytes,
            sent: Default::default(),
            received: Default::default(),
        })
    }

    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub fn id(&self) -> String {
        self.config.id()
    }

    pub fn is_new(&self) -> bool {
        self.is_new
    }

    pub fn bad_configs(&self) -> &[&'static str] {
        &self.bad_configs
    }

    /// Fails if the configuration was replaced, as two first backups can do on a server without conditional writes.
    pub async fn check_config(&self) -> Result<()> {
        if read_config(&*self.store).await?.0.is_some_and(|config| config.is_same_repository(&self.config)) {
            return Ok(());
        }
        Err(Error::Invalid(format!("the repository at {} was replaced meanwhile; try again", self.store.url())))
    }

    /// The size of packs for this much data: few objects for a large volume, and little to resend for a small one.
    pub fn pack_bytes(&self, data_bytes: u64) -> u64 {
        self.pack_bytes.unwrap_or((data_bytes / 1024).clamp(4 << 20, 32 << 20))
    }

    pub fn traffic(&self) -> Traffic {
        Traffic { sent: self.sent.load(Relaxed), received: self.received.load(Relaxed) }
    }

    pub async fn put(&self, path: String, bytes: Bytes) -> Result<()> {
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        self.store.put(&path, bytes).await
    }

    pub async fn get_range(&self, path: String, range: Range<u64>) -> Result<Option<Bytes>> {
        self.received.fetch_add(range.end - range.start, Relaxed);
        self.store.get_range(&path, range).await
    }

    pub async fn exists(&self, path: String) -> Result<bool> {
        Ok(self.store.get(&path, 0).await?.is_some())
    }

    /// The objects of a folder whose names are ours.
    pub async fn list<T: FromStr>(&self, folder: Folder) -> Result<Vec<(T, Listed)>> {
        let listed = self.store.list(folder).await?;
        Ok(listed.into_iter().filter_map(|object| Some((object.name.parse().ok()?, object))).collect())
    }

    pub async fn names<T: FromStr + Ord>(&self, folder: Folder) -> Result<BTreeSet<T>> {
        Ok(self.list::<T>(folder).await?.into_iter().map(|(name, _)| name).collect())
    }

    /// Writes markers, durably.
    pub async fn mark(&self, folder: Folder, names: &[impl Display + Sync]) -> Result<()> {
        let puts: Vec<_> = names.iter().map(|name| self.put(folder.path(name), Bytes::new()).boxed()).collect();
        stream::iter(puts).buffer_unordered(REQUESTS).boxed().try_collect().await
    }

    /// Deletes objects, durably.
    pub async fn delete(&self, folder: Folder, names: &[impl Display + Sync]) -> Result<()> {
        let delete = |path: String| async move { self.store.delete(&path).await }.boxed();
        let deletes: Vec<_> = names.iter().map(|name| delete(folder.path(name))).collect();
        stream::iter(deletes).buffer_unordered(REQUESTS).boxed().try_collect::<()>().await?;
        self.sync(folder).await
    }

    pub async fn sync(&self, folder: Folder) -> Result<()> {
        self.store.sync(folder).await
    }

    pub async fn make_folders(&self) {
        self.store.make_folders().await;
    }

    pub async fn sweep(&self, folder: Folder, before_ms: i64) -> Result<()> {
        self.store.sweep(folder, before_ms).await
    }

    pub async fn put_manifest(&self, manifest: &Manifest) -> Result<()> {
        let path = Folder::Manifests.path(manifest.backup.id);
        let sealed = self.keys.seal_object(&path, manifest);
        self.put(path, sealed).await
    }

    /// A manifest, whether or not its backup is complete. Fails with `NoBackup` or `Damaged`.
    pub async fn manifest(&self, id: BackupId) -> Result<Manifest> {
        let path = Folder::Manifests.path(id);
        let Some(sealed) = self.store.get(&path, SMALL_BYTES_MAX).await? else {
            // Removal deletes the markers first.
            let is_lost =
                self.exists(Folder::Confirmed.path(id)).await? && self.exists(Folder::Backups.path(id)).await?;
            return Err(if is_lost {
                Error::Damaged(format!("{path} is missing"))
            } else {
                Error::NoBackup(id.to_string())
            });
        };
        self.received.fetch_add(sealed.len() as u64, Relaxed);
        let manifest: Option<Manifest> = self.keys.open_object(&path, &sealed, SMALL_BYTES_MAX as usize);
        manifest.filter(|manifest| manifest.backup.id == id).ok_or_else(|| Error::Damaged(format!("{path} is damaged")))
    }

    /// Whether a backup has a marker.
    pub async fn is_complete(&self, id: BackupId) -> Result<bool> {
        Ok(self.exists(Folder::Backups.path(id)).await? || self.exists(Folder::Confirmed.path(id)).await?)
    }

    /// The backups that have a marker.
    pub async fn complete_ids(&self) -> Result<BTreeSet<BackupId>> {
        let mut ids = self.names::<BackupId>(Folder::Backups).await?;
        ids.extend(self.names::<BackupId>(Folder::Confirmed).await?);
        Ok(ids)
    }

    /// Writes the second marker of a backup that has its first. Returns false if a prune has given the backup up.
    pub async fn confirm(&self, id: BackupId) -> Result<bool> {
        // In this order, because a prune deletes the manifest before its marker.
        if self.exists(Folder::Aborted.path(id)).await? || !self.exists(Folder::Manifests.path(id)).await? {
            return Ok(false);
        }
        self.mark(Folder::Confirmed, &[id]).await.map(|()| true)
    }

    /// Removes a backup unless it is complete. Returns whether it did.
    pub async fn abort(&self, id: BackupId) -> Result<bool> {
        if self.is_complete(id).await? {
            return Ok(false);
        }
        self.mark(Folder::Aborted, &[id]).await?;
        if self.is_complete(id).await? {
            return Ok(false);
        }
        self.delete(Folder::Manifests, &[id]).await?;
        Ok(true)
    }

    /// Like [`Self::manifest`], for a complete backup.
    pub async fn complete_manifest(&self, id: BackupId) -> Result<Manifest> {
        if self.is_complete(id).await? { self.manifest(id).await } else { Err(Error::NoBackup(id.to_string())) }
    }

    /// Removes backups durably, and leaves their data.
    pub async fn remove(&self, ids: &[BackupId]) -> Result<()> {
        // Without room for these markers, an interruption makes the removal look like a loss, and the backup returns.
        unless_full(self.mark(Folder::Removed, ids).await)?;
        self.delete(Folder::Backups, ids).await?;
        self.delete(Folder::Confirmed, ids).await?;
        self.delete(Folder::Manifests, ids).await?;
        self.delete(Folder::Removed, ids).await
    }

    pub async fn listing(&self) -> Result<Listing> {
        let confirmed = self.names::<BackupId>(Folder::Confirmed).await?;
        let ids = &self.names::<BackupId>(Folder::Backups).await? | &confirmed;
        let reads: Vec<_> = ids.into_iter().map(|id| async move { (id, self.manifest(id).await) }.boxed()).collect();
        let mut reads = stream::iter(reads).buffered(REQUESTS).boxed();
        let mut listing = Listing::default();
        while let Some((id, read)) = reads.next().await {
            match read {
                Ok(manifest) => {
                    listing.backups.push(Backup { is_unconfirmed: !confirmed.contains(&id), ..manifest.backup })
                }
                Err(Error::Damaged(_)) => listing.unreadable.push(id),
                Err(Error::NoBackup(_)) => {}
                Err(error) => return Err(error),
            }
        }
        listing.accepted = self.list(Folder::Accepted).await?.into_iter().map(|(position, _)| position).collect();
        keep::sort(&mut listing.backups);
        Ok(listing)
    }
}

/// The first sound copy of the configuration, unless the other has a newer key. Also the copies that differ from it.
async fn read_config(store: &dyn Store) -> Result<(Option<Config>, Vec<&'static str>)> {
    let mut copies = Vec::new();
    let mut newer = None;
    for path in CONFIGS {
        let bytes = store.get(path, SMALL_BYTES_MAX).await?.unwrap_or_default();
        copies.push(Config::decode(&bytes).unwrap_or_else(|error| {
            newer = Some(error);
            None
        }));
    }
    let first = copies.iter().flatten().next();
    let related = copies.iter().flatten().filter(|copy| first.is_some_and(|first| first.is_same_repository(copy)));
    let config = related.min_by_key(|copy| std::cmp::Reverse(copy.key_changes())).cloned();
    let bad = CONFIGS.into_iter().zip(copies).filter(|(_, copy)| *copy != config).map(|(path, _)| path).collect();
    match newer {
        Some(error) if config.is_none() => Err(error),
        _ => Ok((config, bad)),
    }
}

/// Makes a repository need the key `new` instead of that in `options`. A call that was interrupted can be repeated.
pub async fn change_key(store: &dyn Store, options: &Options, new: &[u8]) -> Result<()> {
    let (config, bad) = read_config(store).await?;
    let config = config.ok_or_else(|| options.not_found(store.url(), None))?;
    options.check_found(store.url(), config.id())?;
    let old = options.key.clone();
    let new = new.to_vec();
    let change = move || match config.with_key(old.as_deref(), &new) {
        Err(_) if config.key_changes() > 0 && config.unlock(Some(&new)).is_ok() => Ok(config),
        changed => changed,
    };
    let changed = compute(usize::MAX, change).await??;
    // A torn write must not hit the only sound copy.
    let mut paths = CONFIGS;
    paths.sort_by_key(|path| !bad.contains(path));
    for path in paths {
        store.put(path, changed.encode()).await?;
    }
    if read_config(store).await? == (Some(changed), Vec::new()) {
        return Ok(());
    }
    Err(Error::Invalid(format!("another command wrote the configuration at {} meanwhile; try again", store.url())))
}

/// Writes the configuration of a new repository, unless another process is quicker.
async fn start(store: &dyn Store, options: &Options) -> Result<()> {
    /// One process, such as the scheduler, must not race with itself.
    static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _guard = ONE_AT_A_TIME.lock().await;
    for folder in [Folder::Manifests, Folder::Backups, Folder::Packs] {
        if !store.list(folder).await?.is_empty() {
            return Ok(());
        }
    }
    if !options.may_start() {
        return Err(options.not_found(store.url(), None));
    }
    let key = options.key.clone();
    let config = compute(usize::MAX, move || Config::new(key.as_deref())).await??.encode();
    match store.get(CONFIGS[0], SMALL_BYTES_MAX).await? {
        None => store.put_new(CONFIGS[0], config).await,
        // An interrupted write left it, and no backup depends on it.
        Some(found) if Config::decode(&found)?.is_none() => store.put(CONFIGS[0], config).await,
        Some(_) => Ok(()),
    }
}

fn lost_config(store: &dyn Store) -> Error {
    Error::Damaged(format!(
        "{}/{} and its copy are damaged or missing, so no backup there can be read; put one back, or use a new URL",
        store.url(),
        CONFIGS[0]
    ))
}
