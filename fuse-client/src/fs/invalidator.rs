//! Passes the client's invalidations on to the kernel's caches.

use super::file_system::{FileSystem, Shared};
use holdfast_client::{CacheInvalidator, Client, Expired};
use std::sync::{Arc, OnceLock, Weak};

/// The client's handle for invalidating the kernel's cache. It is set late, because the file system needs the client
/// first.
#[derive(Default)]
pub struct KernelInvalidator(OnceLock<Weak<FileSystem<Client>>>);

impl KernelInvalidator {
    /// Sets the file system whose kernel cache is invalidated.
    pub fn set(&self, fs: &Shared<Client>) {
        if self.0.set(Arc::downgrade(fs)).is_err() {
            tracing::error!("a client serves one file system");
        }
    }
}

impl std::fmt::Debug for KernelInvalidator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KernelInvalidator").finish_non_exhaustive()
    }
}

impl CacheInvalidator for KernelInvalidator {
    fn expire(&self, expired: &Expired) {
        if let Some(fs) = self.0.get().and_then(Weak::upgrade) {
            fs.expire(expired);
        }
    }
}
