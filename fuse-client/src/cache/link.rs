//! The link to the kernel, which is made only after the caches exist.

use super::invalidate::Invalidator;
use crate::device::KernelCache;
use std::sync::OnceLock;

/// The kernel, and the threads that may block in it. Tests may run without.
#[derive(Default)]
pub(super) struct KernelLink {
    invalidator: OnceLock<Invalidator>,
}

impl KernelLink {
    /// Connects the kernel and starts the threads.
    ///
    /// # Errors
    /// If a thread cannot be started.
    pub fn connect(&self, kernel: impl KernelCache) -> std::io::Result<()> {
        if self.invalidator.set(Invalidator::new(kernel)?).is_err() {
            tracing::error!("a file system serves one mount");
        }
        Ok(())
    }

    /// The kernel, for invalidations that do not block.
    pub fn kernel(&self) -> Option<&dyn KernelCache> {
        self.invalidator.get().map(Invalidator::kernel)
    }

    /// The threads for jobs that may block in the kernel.
    pub fn threads(&self) -> Option<&Invalidator> {
        self.invalidator.get()
    }

    /// Whether the kernel's write-back cache is enabled.
    pub fn writes_back(&self) -> bool {
        self.kernel().is_some_and(|kernel| kernel.writes_back())
    }
}
