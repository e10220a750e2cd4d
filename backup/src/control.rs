//! Progress reports and cancellation of a command, and where its CPU work runs.

use crate::error::{Error, Result};
use holdfast_types::size::KIB;
use std::sync::{Arc, LazyLock};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinError;

/// Less work than this runs on the calling thread, because a hand-over would cost more.
const INLINE_BYTES_MAX: u64 = 64 * KIB;
/// The most threads that compute at once. Each needs some MiB, and more than one for each core would only slow down
/// the servers on this host.
const THREADS_MAX: usize = 16;

/// What a command is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Backing up a snapshot.
    Backup,
    /// Writing a volume.
    Restore,
    /// Reading packs to check them.
    Verify,
    /// Copying the data that is still needed out of packs.
    Compact,
    /// Copying files without a repository. The total is unknown.
    Copy,
}

/// How far a phase is. It starts again from 0 if it must be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub phase: Phase,
    /// Bytes done.
    pub done: u64,
    /// The estimated bytes of the whole phase.
    pub total: u64,
    /// Inodes done, in a backup or a restore.
    pub inodes: u64,
}

/// The caller's hold on a running command. The default reports nothing and never cancels.
#[derive(Clone, Default)]
pub struct Control {
    /// Called often. It must not block.
    pub progress: Option<Arc<dyn Fn(Progress) + Send + Sync>>,
    /// Once this is true, the command cleans up in the cluster and fails with [`Error::Cancelled`]. Dropping the
    /// command's future is safe too, but leaves the cleanup to a later command.
    pub cancel: Option<watch::Receiver<bool>>,
}

impl Control {
    pub(crate) fn report(&self, progress: Progress) {
        if let Some(report) = &self.progress {
            report(progress);
        }
    }

    /// Runs `work` until it ends or is cancelled.
    pub(crate) async fn guard<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.cancelled() => Err(Error::Cancelled),
            result = work => result,
        }
    }

    /// Returns once the command is cancelled.
    pub(crate) async fn cancelled(&self) {
        if let Some(mut cancel) = self.cancel.clone()
            && cancel.wait_for(|is_cancelled| *is_cancelled).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

/// Runs CPU work on `bytes` bytes without holding up the runtime's other tasks.
pub(crate) async fn compute<T: Send + 'static>(bytes: usize, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    static THREADS: LazyLock<Semaphore> =
        LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX)));
    // Other threads would change the order of a seeded test's steps, and have no seed.
    #[cfg(test)]
    if crate::format::seeded::is_started() {
        return Ok(work());
    }
    if bytes as u64 <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    // The thread waits for the permit. The caller may not be polled for a long time, and would keep its permit unused.
    let with_permit = move || {
        let _permit = Handle::current().block_on(THREADS.acquire());
        work()
    };
    joined(tokio::task::spawn_blocking(with_permit).await)
}

/// A task's result. Its panic continues here.
pub(crate) fn joined<T>(result: Result<T, JoinError>) -> Result<T> {
    result.map_err(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(_) => Error::Cancelled,
    })
}
