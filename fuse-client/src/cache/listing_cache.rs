//! Decides when the kernel keeps a directory's listing, and drops it. `directories` holds the records.

use super::attribute_cache::AttributeCache;
use super::directories::Directories;
use super::link::KernelLink;
use crate::device::OpenHints;
use holdfast_types::InodeId;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The listings that the kernel caches.
pub struct ListingCache {
    link: Arc<KernelLink>,
    attributes: Arc<AttributeCache>,
    directories: Directories,
}

impl ListingCache {
    pub(super) fn new(link: Arc<KernelLink>, attributes: Arc<AttributeCache>) -> Self {
        Self { link, attributes, directories: Directories::default() }
    }

    /// Decides how the kernel caches the listing of a directory being opened.
    pub fn open(&self, directory: InodeId) -> OpenHints {
        let cache_listing = self.attributes.known().has_attributes(directory);
        let keep_pages = cache_listing && self.directories.may_keep(directory);
        OpenHints { keep_pages, cache_listing, ..OpenHints::default() }
    }

    /// Calls `answer` to send entries to a handle that caches them. `is_end`: there are no more.
    pub fn after_listing(&self, directory: InodeId, is_end: bool, answer: impl FnOnce() + Send + 'static) {
        self.directories.continues(directory);
        match self.link.threads().filter(|_| is_end && self.directories.ends(directory)) {
            Some(threads) => threads.start(move |kernel| {
                kernel.forget_inode(directory);
                answer();
            }),
            None => answer(),
        }
    }

    /// Records that a caching handle reads from the start, under a lease that lasts for `valid`.
    pub(super) fn begins(&self, directory: InodeId, valid: Duration) {
        self.directories.begins(directory, valid);
    }

    /// Records a local change of a directory.
    pub(super) fn changes(&self, directory: InodeId) {
        self.directories.changes(directory);
    }

    /// Records a local rename between two directories.
    pub(super) fn renames_across(&self) {
        self.directories.renames_across();
    }

    /// Forgets a listing. Returns whether the kernel may have entries, which the caller must drop.
    pub(super) fn take(&self, directory: InodeId) -> bool {
        self.directories.take(directory)
    }

    /// Like [`Self::take`], for all directories.
    pub(super) fn take_all(&self) -> Vec<InodeId> {
        self.directories.take_all()
    }

    /// Drops listings, and waits for that until the deadline. Meanwhile the kernel relies on the directories' mtimes.
    pub(super) fn drop_listings(&self, directories: Vec<InodeId>, deadline: Instant) {
        let Some(threads) = self.link.threads().filter(|_| !directories.is_empty()) else { return };
        let (done, finished) = mpsc::channel::<()>();
        threads.start(move |kernel| {
            for directory in directories {
                kernel.forget_inode(directory);
            }
            drop(done);
        });
        let _ = finished.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}
