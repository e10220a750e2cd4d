//! Handles of the extent files. A disk has 4,096 files for each TiB, so only the recently used ones stay open.
//!
//! * A file closes when this cache and all users have dropped its handle. The writer keeps the handle of a written
//!   file until that handle is synced, because the kernel may forget the write-back error of a closed file.
//! * A file that does not open says nothing about its blocks: the process may only lack descriptors. Callers fail the
//!   store, and record no damage.
//! * The event loop serves a read only through a cached handle, so the last files used must be those that stay.
//!   `quick_cache` would keep older ones that were used more often.

use super::warmth::Warmth;
use holdfast_journal::disk::{Disk, DiskFile};
use holdfast_types::fault::{DiskFault, FaultKind};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

/// The extent files of one disk, shared by the writer and all readers.
pub(crate) struct Files<F> {
    open_on_disk: Box<dyn Fn(u32) -> io::Result<F> + Send + Sync>,
    cache: Mutex<Cache<F>>,
    cached_max: usize,
    /// The first failure of a sync by the writer, which holds the lock during each sync.
    sync_fault: Mutex<Option<DiskFault>>,
    warmth: Warmth,
}

struct Cache<F> {
    /// Each handle, with the value of `uses` at its last use.
    handles: BTreeMap<u32, (Arc<F>, u64)>,
    uses: u64,
}

pub(crate) fn name(id: u32) -> String {
    format!("extent-{id:08x}")
}

pub(super) fn parse_name(name: &str) -> Option<u32> {
    let digits = name.strip_prefix("extent-").filter(|digits| digits.len() == 8)?;
    u32::from_str_radix(digits, 16).ok()
}

/// The fault of an extent file whose sync has failed.
pub(super) fn fault_of_sync(error: &io::Error) -> DiskFault {
    DiskFault { reason: format!("sync of an extent file: {error}"), kind: FaultKind::FileSync(error.raw_os_error()) }
}

impl<F: DiskFile> Files<F> {
    pub fn new(disk: impl Disk<File = F>, cached_max: usize) -> Self {
        Self {
            open_on_disk: Box::new(move |id| disk.open(&name(id))),
            cache: Mutex::new(Cache { handles: BTreeMap::new(), uses: 0 }),
            cached_max,
            sync_fault: Mutex::new(None),
            warmth: Warmth::default(),
        }
    }

    /// What the page cache may hold of them.
    pub(super) fn warmth(&self) -> &Warmth {
        &self.warmth
    }

    /// The file, if that needs no system call.
    pub fn cached(&self, id: u32) -> Option<Arc<F>> {
        let mut cache = self.cache.lock();
        let Cache { handles, uses } = &mut *cache;
        let (file, last_use) = handles.get_mut(&id)?;
        *uses += 1;
        *last_use = *uses;
        Some(Arc::clone(file))
    }

    /// The file, which should exist. May wait for the disk.
    pub fn open(&self, id: u32) -> io::Result<Arc<F>> {
        match self.cached(id) {
            Some(file) => Ok(file),
            None => Ok(self.insert(id, (self.open_on_disk)(id)?)),
        }
    }

    /// Like [`Files::open`], with the fault that must fail the store.
    pub fn open_to_read(&self, id: u32) -> Result<Arc<F>, DiskFault> {
        self.open(id).map_err(|error| DiskFault::caused_by(&error, format!("cannot open {}: {error}", name(id))))
    }

    /// Caches a handle. A full cache drops the least recently used one.
    pub fn insert(&self, id: u32, file: F) -> Arc<F> {
        let file = Arc::new(file);
        let mut cache = self.cache.lock();
        let Cache { handles, uses } = &mut *cache;
        *uses += 1;
        let mut evicted = handles.insert(id, (Arc::clone(&file), *uses));
        if handles.len() > self.cached_max {
            let oldest = handles.iter().min_by_key(|(_, (_, last_use))| *last_use).map(|(id, _)| *id);
            evicted = oldest.and_then(|id| handles.remove(&id));
        }
        // Closing may wait for the disk, and the event loop takes this lock.
        drop(cache);
        drop(evicted);
        file
    }

    /// Runs a sync of the writer, and records its failure. The kernel reports a write-back error once for each handle,
    /// so this sync may take the error that a running checkpoint needs to see.
    pub fn watch_sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut fault = self.sync_fault.lock();
        sync().inspect_err(|error| {
            fault.get_or_insert_with(|| fault_of_sync(error));
        })
    }

    /// The failure of any sync that the writer has begun. Waits for a running one.
    pub fn sync_fault(&self) -> Option<DiskFault> {
        self.sync_fault.lock().clone()
    }
}
