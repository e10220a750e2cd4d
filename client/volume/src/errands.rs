//! Runs system calls on mounts that may hang. Each path has at most one thread, whose result all concurrent callers
//! share.

use crate::error::VolumeError;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

type UnderWay<T> = BTreeMap<PathBuf, watch::Receiver<Option<T>>>;

/// The calls in flight, by path. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Errands<T> {
    /// The threads' name.
    what: &'static str,
    under_way: Arc<Mutex<UnderWay<T>>>,
}

impl<T: Clone + Send + Sync + 'static> Errands<T> {
    pub(crate) fn new(what: &'static str) -> Self {
        Self { what, under_way: Arc::default() }
    }

    /// Runs `work` for a path, or joins the call in flight for it. `None` if it has not finished within `patience`; it
    /// keeps running.
    ///
    /// # Errors
    /// [`VolumeError::Broken`] when no thread can be started, or the work panics.
    pub(crate) async fn run(
        &self,
        at: &Path,
        patience: Duration,
        work: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Result<Option<T>, VolumeError> {
        let mut answer = self.begin(at, work)?;
        match tokio::time::timeout(patience, answer.wait_for(Option::is_some)).await {
            Ok(Ok(done)) => Ok(done.clone()),
            Ok(Err(_)) => Err(self.broken("a thread panicked")),
            Err(_) => Ok(None),
        }
    }

    fn broken(&self, reason: &str) -> VolumeError {
        VolumeError::Broken { reason: format!("{}: {reason}", self.what) }
    }

    fn begin(
        &self,
        at: &Path,
        work: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Result<watch::Receiver<Option<T>>, VolumeError> {
        let mut under_way = self.under_way.lock();
        // A dropped sender means that the thread has panicked.
        if let Some(answer) = under_way.get(at).filter(|answer| answer.has_changed().is_ok()) {
            return Ok(answer.clone());
        }
        let (sender, answer) = watch::channel(None);
        let this = self.clone();
        let place = at.to_path_buf();
        // Not in the runtime's pool, where a hung call would block the process's exit.
        let started = std::thread::Builder::new().name(self.what.into()).spawn(move || {
            let done = work(&place);
            // Later callers start a new call.
            this.under_way.lock().remove(&place);
            sender.send_replace(Some(done));
        });
        started.map_err(|error| self.broken(&error.to_string()))?;
        under_way.insert(at.into(), answer.clone());
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;

    #[tokio::test]
    async fn retries_of_a_stuck_call_use_no_extra_thread() {
        let errands = Errands::new("test");
        let (begun, (answer, waits)) = (Arc::new(AtomicU32::new(0)), mpsc::channel::<u32>());
        let waits = Arc::new(Mutex::new(waits));
        let ask = |at: &'static str, patience: u64| {
            let begun = begun.clone();
            let waits = waits.clone();
            let errands = errands.clone();
            async move {
                let work = move |_: &Path| {
                    begun.fetch_add(1, Ordering::SeqCst);
                    waits.lock().recv().expect("an answer")
                };
                errands.run(Path::new(at), Duration::from_millis(patience), work).await.expect("a thread")
            }
        };
        for _ in 0..20 {
            assert_eq!(ask("/a", 5).await, None);
        }
        answer.send(7).expect("it waits");
        // The path becomes free again, whether or not the first caller has seen the result.
        let until = std::time::Instant::now() + Duration::from_secs(10);
        while !errands.under_way.lock().is_empty() {
            assert!(std::time::Instant::now() < until, "the place is still taken");
            tokio::task::yield_now().await;
        }
        assert_eq!(begun.load(Ordering::SeqCst), 1);
        answer.send(8).expect("it waits");
        assert_eq!(ask("/a", 10_000).await, Some(8));
        assert_eq!(begun.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn panicking_work_is_reported_and_the_next_runs() {
        let errands = Errands::new("test");
        let patience = Duration::from_secs(10);
        let broken = errands.run(Path::new("/a"), patience, |_| -> u32 { panic!("on purpose") }).await;
        assert!(matches!(broken, Err(VolumeError::Broken { .. })), "{broken:?}");
        assert_eq!(errands.run(Path::new("/a"), patience, |_| 1).await.expect("done"), Some(1));
    }
}
