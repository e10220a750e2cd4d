//! Per-volume locks within this process. Between processes, the compare-and-set of labels decides.

use crate::error::VolumeError;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;

/// How long a call waits for the lock. Shorter than an orchestrator's call timeout, so that the orchestrator gets the
/// reason.
const PATIENCE: Duration = Duration::from_secs(45);

/// The locks in use, by volume name.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeLocks(Arc<Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>>);

/// Holds a volume's lock until dropped.
#[derive(Debug)]
pub struct VolumeLock {
    locks: VolumeLocks,
    name: String,
    guard: Option<OwnedMutexGuard<()>>,
}

impl VolumeLocks {
    /// Waits for a volume's lock.
    pub(crate) async fn take(&self, name: &str) -> Result<VolumeLock, VolumeError> {
        let lock = self.0.lock().entry(name.to_owned()).or_default().clone();
        let waited = tokio::time::timeout(PATIENCE, lock.lock_owned()).await;
        // Created before the timeout is checked, so that an unused lock is removed in that case too.
        let mut held = VolumeLock { locks: self.clone(), name: name.to_owned(), guard: None };
        let pending = |_| VolumeError::Pending { what: format!("another operation on {name:?}") };
        held.guard = Some(waited.map_err(pending)?);
        Ok(held)
    }
}

impl Drop for VolumeLock {
    fn drop(&mut self) {
        self.guard.take();
        let mut locks = self.locks.0.lock();
        // A count of 1 proves that no caller waits for this lock, because callers clone it under the outer lock.
        if locks.get(&self.name).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            locks.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn a_lock_is_exclusive_and_leaves_no_state() {
        let locks = VolumeLocks::default();
        let inside = Arc::new(AtomicU32::new(0));
        let many: Vec<_> = (0..50)
            .map(|_| {
                let locks = locks.clone();
                let inside = inside.clone();
                tokio::spawn(async move {
                    let _lock = locks.take("a").await.expect("the lock");
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two at once");
                    tokio::task::yield_now().await;
                    inside.fetch_sub(1, Ordering::SeqCst);
                })
            })
            .collect();
        let other = locks.take("b").await.expect("another name does not wait");
        for one in many {
            one.await.expect("no panic");
        }
        drop(other);
        assert!(locks.0.lock().is_empty());
    }
}
