//! Handles the requests in which the kernel waits until the whole mount is durable: `SYNCFS` (`sync`, `syncfs`) and
//! `DESTROY` (`umount`).
//!
//! Invariants:
//! * `DESTROY` is answered only by [`Barriers::release`]. Until then it stays in the recovery journal, so the next
//!   worker receives it again.
//! * `SYNCFS` waits for the cluster like any call. It holds a kernel lock that `umount` needs, so it fails with `EIO`
//!   once it has blocked an unmount for [`FLUSH_DEADLINE`]. It also fails when the session is over, regardless of
//!   `on_lost`, because it may be a host-wide `sync`.

use crate::device::{Answer, Operation, Reply, Request, Service, Sink};
use crate::error::FLUSH_DEADLINE;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Setting this extended attribute on any file syncs the whole mount. It also works where the kernel sends no `SYNCFS`.
pub(crate) const SYNC_ATTRIBUTE: &str = "system.holdfast.sync";
/// How often waiting syncs are checked. Each check may read the mount table.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// An unmount that arrives this soon after the syncs blocking it were failed has already used up its flush deadline.
const UNMOUNT_FOLLOWS: Duration = Duration::from_secs(5);

/// The syncs and the unmount that wait for a mount.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    state: Mutex<State>,
    sync_arrived: Notify,
    destroyed: watch::Sender<bool>,
    /// The process that only makes the kernel write back its pages (see `syncfs`), or 0.
    writeback_helper: AtomicU32,
}

#[derive(Debug, Default)]
struct State {
    syncs: HashMap<u64, Reply>,
    destroy: Option<Reply>,
    released: bool,
    /// When syncs were last failed to let an unmount through.
    overdue_at: Option<Instant>,
}

impl Barriers {
    /// Puts the barriers in front of a file system.
    pub fn guard(self: &Arc<Self>, inner: impl Service) -> Arc<dyn Service> {
        Arc::new(Guarded { inner, barriers: self.clone() })
    }

    /// Waits until the kernel has sent `DESTROY`. No other request follows it.
    pub async fn destroyed(&self) {
        // The sender is in `self`, so the channel stays open.
        let _ = self.destroyed.subscribe().wait_for(|destroyed| *destroyed).await;
    }

    /// Lets `umount` return, now or when it arrives.
    pub fn release(&self) {
        let mut state = self.state.lock();
        state.released = true;
        if let Some(reply) = state.destroy.take() {
            reply.done();
        }
    }

    /// The deadline of a final flush that starts now.
    pub fn flush_deadline(&self) -> Instant {
        let has_waited = self.state.lock().overdue_at.is_some_and(|at| at.elapsed() < UNMOUNT_FOLLOWS);
        Instant::now() + if has_waited { CHECK_INTERVAL } else { FLUSH_DEADLINE }
    }

    /// Sets the write-back helper's pid. That process's syncs are answered at once.
    pub fn set_writeback_helper(&self, pid: Option<u32>) {
        self.writeback_helper.store(pid.unwrap_or(0), Ordering::SeqCst);
    }

    /// Fails the syncs that must not wait any longer. Runs until it is dropped.
    pub async fn watch(self: Arc<Self>, is_over: impl Fn() -> bool, is_detached: impl Fn() -> bool) {
        let mut detached_since = None;
        loop {
            if self.state.lock().syncs.is_empty() {
                detached_since = None;
                self.sync_arrived.notified().await;
            }
            tokio::time::sleep_until(holdfast_client::next_beat(CHECK_INTERVAL)).await;
            let waits = !self.state.lock().syncs.is_empty();
            detached_since = (waits && is_detached()).then(|| detached_since.unwrap_or_else(Instant::now));
            let overdue = detached_since.is_some_and(|since| since.elapsed() >= FLUSH_DEADLINE);
            if overdue || (waits && is_over()) {
                let mut state = self.state.lock();
                state.overdue_at = overdue.then(Instant::now);
                for (_, reply) in state.syncs.drain() {
                    reply.error(Errno::IO);
                }
            }
        }
    }
}

/// Receives the file system's answers to syncs, and drops the answer to a sync that `watch` has already failed.
impl Sink for Barriers {
    fn send(&self, unique: u64, result: Result<Answer, Errno>) {
        let waiting = self.state.lock().syncs.remove(&unique);
        if let Some(reply) = waiting {
            reply.finish(result);
        }
    }
}

struct Guarded<S> {
    inner: S,
    barriers: Arc<Barriers>,
}

impl<S: Service> Guarded<S> {
    fn sync(&self, request: Request<'_>, reply: Reply) {
        let unique = reply.unique();
        let pid = reply.pid();
        if pid != 0 && pid == self.barriers.writeback_helper.load(Ordering::SeqCst) {
            return reply.done();
        }
        self.barriers.state.lock().syncs.insert(unique, reply);
        self.barriers.sync_arrived.notify_one();
        let request = Request { operation: Operation::SyncAll, ..request };
        self.inner.serve(request, Reply::new(unique, pid, self.barriers.clone()));
    }

    fn destroy(&self, reply: Reply) {
        let mut state = self.barriers.state.lock();
        if state.released {
            reply.done();
        } else {
            state.destroy = Some(reply);
        }
        self.barriers.destroyed.send_replace(true);
    }
}

impl<S: Service> Service for Guarded<S> {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        match request.operation {
            Operation::SyncAll => self.sync(request, reply),
            Operation::SetXattr { name, .. } if name == SYNC_ATTRIBUTE.as_bytes() => self.sync(request, reply),
            Operation::Destroy => self.destroy(reply),
            _ => self.inner.serve(request, reply),
        }
    }
}
