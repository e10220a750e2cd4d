//! The operations that a repository needs from S3 or a directory.
//!
//! The store must be strongly consistent: a read or a listing reflects each change that returned before it began. A
//! write need not be atomic, and a listing need not be one instant.

use crate::control::joined;
use crate::error::{Error, Result};
use crate::failure::{Failure, without_credentials};
use crate::format::{CONFIGS, Folder};
use crate::owner;
use crate::retry::Retry;
use bytes::Bytes;
use futures_util::future::{BoxFuture, ready};
use futures_util::{FutureExt, TryStreamExt};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode};
use std::collections::BTreeSet;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// An object in a listing.
#[derive(Clone, Debug)]
pub struct Listed {
    /// Without its folder.
    pub name: String,
    pub bytes: u64,
    /// Milliseconds since 1970, by the store's clock.
    pub modified_ms: i64,
}

pub trait Store: Send + Sync {
    /// The repository's URL, for messages.
    fn url(&self) -> &str;
    /// Writes an object, which is durable on return.
    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>>;
    /// Like `put`, but leaves an existing object alone if the store can.
    fn put_new<'a>(&'a self, path: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>>;
    /// Reads an object. `None` if it does not exist. One above `limit` bytes reads as empty.
    fn get<'a>(&'a self, path: &'a str, limit: u64) -> BoxFuture<'a, Result<Option<Bytes>>>;
    /// Reads a part of an object. `None` if the object does not exist.
    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Option<Bytes>>>;
    fn list(&self, folder: Folder) -> BoxFuture<'_, Result<Vec<Listed>>>;
    /// Deletes an object, if it exists. That is durable after `sync`.
    fn delete<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<()>>;
    /// Makes the folder's current listing durable, whichever process changed it.
    fn sync(&self, folder: Folder) -> BoxFuture<'_, Result<()>>;
    /// Creates the folders that are missing, if it can. A full disk has no room for them later, and an NFS client would
    /// remember that they were absent.
    fn make_folders(&self) -> BoxFuture<'_, ()>;
    /// Deletes what interrupted writes left in a folder before a time, and no listing shows.
    fn sweep(&self, folder: Folder, before_ms: i64) -> BoxFuture<'_, Result<()>>;
}

/// A bucket or a directory.
pub struct Remote {
    objects: Box<dyn ObjectStore>,
    /// The same bucket, with a checksum on each write. Object Lock demands that, and some servers refuse it.
    with_checksums: Option<Box<dyn ObjectStore>>,
    /// The same bucket, which is listed one page at a time.
    pages: Option<AmazonS3>,
    demands_checksums: AtomicBool,
    retry: Retry,
    prefix: String,
    url: String,
    /// The S3 server, unless it is Amazon's.
    endpoint: Option<String>,
    /// What requests carry and errors must not repeat.
    credentials: Vec<String>,
    directory: Option<PathBuf>,
}

impl Remote {
    pub fn s3(
        s3: AmazonS3,
        with_checksums: AmazonS3,
        endpoint: Option<String>,
        credentials: Vec<String>,
        bucket: &str,
        prefix: &str,
    ) -> Self {
        let url = format!("s3://{bucket}/{prefix}").trim_end_matches('/').to_owned();
        Self {
            objects: Box::new(s3.clone()),
            pages: Some(s3),
            with_checksums: Some(Box::new(with_checksums)),
            demands_checksums: false.into(),
            retry: Retry::Patiently,
            prefix: prefix.into(),
            url,
            endpoint,
            credentials,
            directory: None,
        }
    }

    pub async fn directory(path: PathBuf, create: bool) -> Result<Self> {
        let url = path.display().to_string();
        let unusable = |reason: String| Error::Invalid(format!("cannot use the directory {url}: {reason}"));
        if create {
            // These too, in case others may enter a directory that exists.
            let folders = [Folder::Packs, Folder::Manifests].map(|folder| path.join(folder.name()));
            let make = move || folders.iter().try_for_each(|folder| make_directory(folder));
            let made = joined(tokio::task::spawn_blocking(make).await)?;
            made.map_err(|error| unusable(error.to_string()))?;
        }
        match std::fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(Error::NoRepository(url)),
            Err(error) => return Err(unusable(error.to_string())),
            Ok(found) if !found.is_dir() => return Err(unusable("it is not a directory".into())),
            Ok(_) => {}
        }
        let local = LocalFileSystem::new_with_prefix(&path).map_err(|error| unusable(error.to_string()))?;
        Ok(Self {
            objects: Box::new(local.with_fsync(true)),
            with_checksums: None,
            pages: None,
            demands_checksums: false.into(),
            retry: Retry::Never,
            prefix: String::new(),
            url,
            endpoint: None,
            credentials: Vec::new(),
            directory: Some(path),
        })
    }

    /// Checks that the server answers, has the bucket and accepts the credentials.
    pub async fn probe(&self) -> Result<()> {
        self.list_with(Retry::Briefly, Folder::Running).await.map(drop)
    }

    fn locate(&self, path: &str) -> ObjectPath {
        ObjectPath::parse(format!("{}/{path}", self.prefix)).expect("the prefix was checked, and the names are ours")
    }

    fn failed(&self, action: &'static str, path: &str, error: &(dyn std::error::Error + 'static)) -> Error {
        let failure = Failure::of(error);
        let reason = if self.directory.is_some() { failure.to_string() } else { failure.at(self.endpoint.as_deref()) };
        let reason = without_credentials(&reason, &self.credentials);
        Error::Store { action, object: format!("{}/{path}", self.url), reason }
    }

    fn write_failed(&self, path: &str, error: &object_store::Error) -> Error {
        let failure = Failure::of(error);
        if failure.lacks_space() {
            let reason = without_credentials(&failure.to_string(), &self.credentials);
            Error::Full { object: format!("{}/{path}", self.url), reason }
        } else {
            self.failed("write", path, error)
        }
    }

    /// Reads at most `limit` bytes.
    async fn read(&self, path: &str, range: Option<Range<u64>>, limit: u64) -> Result<Option<Bytes>> {
        let read = || async {
            let found = self.objects.get_opts(&self.locate(path), GetOptions::new().with_range(range.clone())).await?;
            if found.range.end.saturating_sub(found.range.start) > limit {
                Ok(Bytes::new())
            } else {
                found.bytes().await
            }
        };
        let mut found = self.retry.run(limit, |time| time.on(read())).await;
        if matches!(found, Err(object_store::Error::NotFound { .. })) && self.revalidate(path).await? {
            found = read().await;
        }
        match found {
            Ok(bytes) => Ok(Some(bytes)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read", path, &error)),
        }
    }

    /// Opens the directories above a path. That makes an NFS client drop the names that it wrongly remembers as absent.
    /// Returns whether the store is a directory.
    async fn revalidate(&self, path: &str) -> Result<bool> {
        let Some(root) = self.directory.clone() else { return Ok(false) };
        let folder = path.split_once('/').map(|(folder, _)| root.join(folder));
        let open = move || {
            for directory in std::iter::once(root).chain(folder) {
                let _ = File::open(directory);
            }
        };
        joined(tokio::task::spawn_blocking(open).await).map(|()| true)
    }

    async fn write(&self, path: &str, bytes: &Bytes, mode: PutMode) -> object_store::Result<()> {
        let location = &self.locate(path);
        let size = bytes.len() as u64;
        let put = |with_checksum: bool| {
            let objects = self.with_checksums.as_ref().filter(|_| with_checksum).unwrap_or(&self.objects);
            let mode = &mode;
            self.retry
                .run(size, move |time| time.on(objects.put_opts(location, bytes.clone().into(), mode.clone().into())))
        };
        let with_checksum = self.demands_checksums.load(Relaxed);
        match put(with_checksum).await {
            Err(error) if !with_checksum && Failure::of(&error).status() == Some(400) => {
                put(true).await?;
                self.demands_checksums.store(true, Relaxed);
            }
            result => drop(result?),
        }
        self.give_to_owner(path).await;
        Ok(())
    }

    /// Applies [`owner::give`] to an object or a folder, if the store is a directory and this process is root.
    async fn give_to_owner(&self, path: &str) {
        let Some(directory) = self.directory.clone().filter(|_| rustix::process::geteuid().is_root()) else { return };
        let name = path.to_owned();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || owner::give(&directory, &name)).await {
            tracing::debug!(%error, path, "cannot give an object to the repository's owner");
        }
    }

    async fn list_with(&self, retry: Retry, folder: Folder) -> Result<Vec<Listed>> {
        self.revalidate(folder.name()).await?;
        let prefix = self.locate(folder.name());
        let start = format!("{prefix}/");
        let listed = |object: ObjectMeta| {
            let name = object.location.as_ref().strip_prefix(&start)?.into();
            Some(Listed { name, bytes: object.size, modified_ms: object.last_modified.timestamp_millis() })
        };
        let failed = |error: object_store::Error| self.failed("list", folder.name(), &error);
        let Some(pages) = &self.pages else {
            let objects = self.objects.list(Some(&prefix));
            return objects.try_filter_map(|object| ready(Ok(listed(object)))).try_collect().await.map_err(failed);
        };
        // Each page is a request with retries of its own. A long listing would otherwise never end on a busy server.
        let mut all = Vec::new();
        let mut tokens = BTreeSet::new();
        let mut options = PaginatedListOptions::default();
        loop {
            let page = retry.run(0, |time| time.on(pages.list_paginated(Some(&start), options.clone())));
            let page = page.await.map_err(failed)?;
            all.extend(page.result.objects.into_iter().filter_map(listed));
            let Some(token) = page.page_token.filter(|token| !token.is_empty()) else { return Ok(all) };
            if !tokens.insert(token.clone()) {
                let cycle = io::Error::other("the server repeats a page; check that it supports ListObjectsV2");
                return Err(self.failed("list", folder.name(), &cycle));
            }
            options.page_token = Some(token);
        }
    }

    /// Runs `work` on a folder, if the store is a directory and has that folder.
    async fn in_folder(
        &self,
        folder: Folder,
        work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let Some(path) = self.directory.as_ref().map(|directory| directory.join(folder.name())) else { return Ok(()) };
        match joined(tokio::task::spawn_blocking(move || work(&path)).await)? {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(self.failed("sync", folder.name(), &error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

impl Store for Remote {
    fn url(&self) -> &str {
        &self.url
    }

    fn put<'a>(&'a self, path: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        async move {
            // A file system that was unmounted must not be replaced by its mount point.
            if let Some(directory) = self.directory.as_ref().filter(|_| !CONFIGS.contains(&path))
                && !CONFIGS.iter().any(|config| directory.join(config).exists())
            {
                return Err(Error::NoRepository(self.url.clone()));
            }
            self.write(path, &bytes, PutMode::Overwrite).await.map_err(|error| self.write_failed(path, &error))
        }
        .boxed()
    }

    fn put_new<'a>(&'a self, path: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<()>> {
        async move {
            match self.write(path, &bytes, PutMode::Create).await {
                Ok(()) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) if Failure::of(&error).may_pass() => Err(self.write_failed(path, &error)),
                // Some servers lack conditional writes, and some file systems hard links.
                Err(_) => match self.get(path, 0).await? {
                    Some(_) => Ok(()),
                    None => self.put(path, bytes).await,
                },
            }
        }
        .boxed()
    }

    fn get<'a>(&'a self, path: &'a str, limit: u64) -> BoxFuture<'a, Result<Option<Bytes>>> {
        self.read(path, None, limit).boxed()
    }

    fn get_range<'a>(&'a self, path: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Option<Bytes>>> {
        let limit = range.end - range.start;
        self.read(path, Some(range), limit).boxed()
    }

    fn list(&self, folder: Folder) -> BoxFuture<'_, Result<Vec<Listed>>> {
        self.list_with(self.retry, folder).boxed()
    }

    fn delete<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<()>> {
        async move {
            let location = self.locate(path);
            match self.retry.run(0, |time| time.on(self.objects.delete(&location))).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                Err(error) => Err(self.failed("delete", path, &error)),
            }
        }
        .boxed()
    }

    fn sync(&self, folder: Folder) -> BoxFuture<'_, Result<()>> {
        // The second sync covers a folder whose creator was killed.
        let sync = |path: &Path| File::open(path)?.sync_all().and_then(|()| File::open(path.join(".."))?.sync_all());
        self.in_folder(folder, sync).boxed()
    }

    fn make_folders(&self) -> BoxFuture<'_, ()> {
        async move {
            for folder in Folder::ALL {
                // Not recursively: the file system may have been unmounted.
                let make = |path: &Path| {
                    std::fs::create_dir(path)?;
                    File::open(path.join(".."))?.sync_all()
                };
                // If it is needed and absent, the write to it reports the cause.
                _ = self.in_folder(folder, make).await;
                self.give_to_owner(folder.name()).await;
            }
        }
        .boxed()
    }

    fn sweep(&self, folder: Folder, before_ms: i64) -> BoxFuture<'_, Result<()>> {
        let before = std::time::UNIX_EPOCH + Duration::from_millis(before_ms.try_into().unwrap_or(0));
        let sweep = move |path: &Path| -> io::Result<()> {
            for entry in std::fs::read_dir(path)? {
                let entry = entry?;
                if is_staged(&entry.file_name().to_string_lossy()) && entry.metadata()?.modified()? < before {
                    std::fs::remove_file(entry.path())?;
                }
            }
            Ok(())
        };
        self.in_folder(folder, sweep).boxed()
    }
}

/// Whether `object_store` would give this name to one of our objects until it is complete.
fn is_staged(name: &str) -> bool {
    let is_ours = |name: &str| name.len() >= 16 && name.bytes().all(|c| c.is_ascii_hexdigit() || c == b'-');
    name.split_once('#').is_some_and(|(name, number)| is_ours(name) && number.parse::<u32>().is_ok())
}

/// Creates a directory durably. Only its owner may enter it, because it holds every user's files.
fn make_directory(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    for directory in missing.into_iter().rev() {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        File::open(directory.join(".."))?.sync_all()?;
    }
    Ok(())
}
