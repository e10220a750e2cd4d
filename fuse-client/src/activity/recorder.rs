//! Owns what is recorded about a mount's requests. Its locks are held only for work in memory.

use super::paths::Paths;
use super::report::Report;
use super::window::{Sample, Window};
use holdfast_client::RequestTraces;
use holdfast_types::InodeId;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    traces: Arc<RequestTraces>,
    paths: Mutex<Paths>,
    windows: Mutex<BTreeMap<u64, Window>>,
    is_watched: AtomicBool,
}

impl Recorder {
    /// A recorder that shares the traces of requests with the client.
    pub fn new(traces: Arc<RequestTraces>) -> Self {
        Self { traces, ..Self::default() }
    }

    pub(super) fn traces(&self) -> &RequestTraces {
        &self.traces
    }

    pub(super) fn paths(&self) -> MutexGuard<'_, Paths> {
        self.paths.lock()
    }

    /// The path under which the kernel has last seen an inode.
    pub fn path(&self, inode: InodeId) -> Option<String> {
        self.paths().path(inode)
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    pub(super) fn count(&self, sample: &Sample) {
        for window in self.windows.lock().values_mut() {
            window.add(sample);
        }
    }

    /// Counts requests until the result is dropped.
    pub(super) fn watch(&self) -> Watch<'_> {
        let mut windows = self.windows.lock();
        let id = windows.last_key_value().map_or(0, |(last, _)| last + 1);
        windows.insert(id, Window::new());
        self.is_watched.store(true, Ordering::Relaxed);
        Watch { recorder: self, id }
    }
}

/// One watcher's claim on the counters.
pub(super) struct Watch<'a> {
    recorder: &'a Recorder,
    id: u64,
}

impl Watch<'_> {
    /// Reports the requests since the last report, with the `files` busiest files.
    pub fn report(&self, files: usize) -> Report {
        let window = self.recorder.windows.lock().insert(self.id, Window::new());
        let mut report = window.map(|window| window.report(files)).unwrap_or_default();
        for file in report.files.iter_mut().flatten() {
            file.path = self.recorder.path(InodeId(file.inode));
        }
        report
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut windows = self.recorder.windows.lock();
        windows.remove(&self.id);
        self.recorder.is_watched.store(!windows.is_empty(), Ordering::Relaxed);
    }
}
