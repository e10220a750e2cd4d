//! Makes the calls to the volume that a request needs, and cancels them after a signal.
//!
//! A request's [`Reply`] passes through each of its calls: the continuation gets it back together with the result. A
//! continuation runs on the calling thread if the result is cached, and otherwise on a thread of the client.

use super::retries::{IfGone, Retries};
use super::squash::Checks;
use super::view::MountView;
use super::waiting::{Patience, WaitingRequests};
use crate::cache::Cache;
use crate::callers::Callers;
use crate::device::Reply;
use crate::errno;
use crate::volume::Volume;
use foldhash::HashSet;
use holdfast_client::{Call, CallId, ClientError, Reply as Answered};
use holdfast_types::InodeId;
use holdfast_wire::namespace::Attributes;
use rustix::io::Errno;
use std::sync::Arc;

/// The result of a call.
pub(super) type Outcome = Result<Answered, ClientError>;
/// A boxed continuation, for steps that repeat themselves.
pub(super) type Then = Box<dyn FnOnce(Reply, Outcome) + Send>;

/// The calls in flight for the kernel's requests.
pub(super) struct Calls {
    volume: Arc<dyn Volume>,
    view: Arc<MountView>,
    cache: Arc<Cache>,
    retries: Arc<Retries>,
    waiting: WaitingRequests,
}

impl Calls {
    pub fn new(
        volume: &Arc<dyn Volume>,
        view: &Arc<MountView>,
        cache: &Arc<Cache>,
        retries: &Arc<Retries>,
    ) -> Arc<Self> {
        let asked = volume.clone();
        let is_stuck =
            move |call: Option<CallId>| asked.has_outage() || call.is_some_and(|call| asked.awaits_program(call));
        Arc::new(Self {
            volume: volume.clone(),
            view: view.clone(),
            cache: cache.clone(),
            retries: retries.clone(),
            waiting: WaitingRequests::new(Callers::host(), is_stuck),
        })
    }

    /// Starts a call for a request. An error becomes the reply; a success goes to `then`, which may make more calls.
    pub fn ask(self: &Arc<Self>, reply: Reply, call: Call, then: impl FnOnce(Reply, Answered) + Send + 'static) {
        self.ask_within(reply, call, Patience::Long, then);
    }

    /// Makes a call whose reply has no value.
    pub fn ask_done(self: &Arc<Self>, reply: Reply, call: Call) {
        self.ask(reply, call, |reply, _| reply.done());
    }

    /// Like `ask`, for the attributes of an inode.
    pub fn ask_attributes(
        self: &Arc<Self>,
        reply: Reply,
        inode: InodeId,
        then: impl FnOnce(Reply, Attributes) + Send + 'static,
    ) {
        self.ask(reply, Call::GetAttributes { inode }, |reply, answered| match answered {
            Answered::Attributes(attributes) => then(reply, attributes),
            _ => unexpected(reply),
        });
    }

    /// Like `ask`, with a different cancellation policy.
    pub fn ask_within(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        patience: Patience,
        then: impl FnOnce(Reply, Answered) + Send + 'static,
    ) {
        self.ask_all_within(reply, call, patience, |reply, result| match result {
            Ok(answered) => then(reply, answered),
            Err(error) => reply.error(errno::of_client(&error)),
        });
    }

    /// Like `ask`, but errors also go to `then`.
    pub fn ask_all(self: &Arc<Self>, reply: Reply, call: Call, then: impl FnOnce(Reply, Outcome) + Send + 'static) {
        self.ask_all_within(reply, call, Patience::Long, then);
    }

    /// Like `ask_all`, with a different cancellation policy.
    pub fn ask_all_within(
        self: &Arc<Self>,
        reply: Reply,
        mut call: Call,
        patience: Patience,
        then: impl FnOnce(Reply, Outcome) + Send + 'static,
    ) {
        if !self.view.get().root_squash {
            return self.start(reply, call, patience, then);
        }
        let is_walker = self.cache.places().is_walker(reply.pid()) || self.view.is_stand_in_holder(reply.pid());
        match Checks::of(&mut call, reply.caller(), is_walker) {
            Ok(checks) => self.check_and_start(reply, checks, call, patience, Box::new(then)),
            Err(errno) => reply.error(errno),
        }
    }

    /// Makes the next check of root squash, and starts the call after the last.
    fn check_and_start(self: &Arc<Self>, reply: Reply, mut checks: Checks, call: Call, patience: Patience, then: Then) {
        let Some(check) = checks.take_next() else { return self.start(reply, call, patience, then) };
        let this = self.clone();
        self.start(reply, check.question(), patience, move |reply, result| {
            match result {
                Ok(Answered::Attributes(attributes)) => {
                    if let Err(errno) = checks.decide(check, &attributes) {
                        return reply.error(errno);
                    }
                }
                // The inode or name is gone, which the call itself reports or does not mind.
                Ok(_) | Err(ClientError::Namespace(_) | ClientError::Stale) => {}
                Err(error) => return then(reply, Err(error)),
            }
            this.check_and_start(reply, checks, call, patience, then);
        });
    }

    /// Starts a call that needs no further check.
    pub fn start(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        patience: Patience,
        then: impl FnOnce(Reply, Outcome) + Send + 'static,
    ) {
        let if_gone = if self.volume.is_immutable() { IfGone::Stale } else { self.retries.if_gone(&call, reply.pid()) };
        self.send(reply, call, patience, if_gone, then);
    }

    /// Like `start`, for a request that the kernel does not repeat after `ESTALE`.
    pub fn start_without_retry(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        then: impl FnOnce(Reply, Outcome) + Send + 'static,
    ) {
        self.send(reply, call, Patience::Long, IfGone::Stale, then);
    }

    fn send(
        self: &Arc<Self>,
        reply: Reply,
        call: Call,
        patience: Patience,
        if_gone: IfGone,
        then: impl FnOnce(Reply, Outcome) + Send + 'static,
    ) {
        let unique = reply.unique();
        let killed = self.waiting.begin(unique, reply.pid(), patience);
        let wait = Wait { calls: self.clone(), unique };
        let done = move |result| {
            let result = wait.calls.retries.unless_gone(if_gone, reply.pid(), result);
            then(reply, result);
            // Only now, so that a follow-up call still sees an earlier signal.
            drop(wait);
        };
        let id = self.volume.call_for(unique, call, Box::new(done));
        self.waiting.started(unique, id);
        if killed {
            self.volume.cancel(id);
        }
    }

    /// Watches for signals while a request waits for something other than a call.
    pub fn begin_wait(self: &Arc<Self>, reply: &Reply) -> Wait {
        self.waiting.begin(reply.unique(), reply.pid(), Patience::Long);
        Wait { calls: self.clone(), unique: reply.unique() }
    }

    /// Handles the kernel's `INTERRUPT` of a request.
    pub fn interrupted(&self, unique: u64) {
        if let Some(call) = self.waiting.interrupted(unique) {
            self.volume.cancel(call);
        }
    }

    /// Cancels the calls that have waited long enough. May block on a caller.
    pub fn cancel_overdue(&self) {
        for call in self.waiting.overdue() {
            self.volume.cancel(call);
        }
    }

    /// Whether any call may become overdue.
    pub fn is_watching(&self) -> bool {
        self.waiting.is_watching()
    }

    /// Waits until [`Self::is_watching`] may have become true.
    pub async fn watch_begun(&self) {
        self.waiting.watch_begun.notified().await;
    }

    /// The threads that have waited long for the cluster. A wait for another program does not count, because that
    /// program may be waiting for a pin of the thread.
    pub fn stalled_threads(&self) -> HashSet<u32> {
        let slow = self.waiting.slow_calls().into_iter();
        slow.filter(|(_, call)| !self.volume.awaits_program(*call)).map(|(thread, _)| thread).collect()
    }

    /// The number of requests that are waiting.
    pub fn count(&self) -> usize {
        self.waiting.count()
    }
}

/// One wait of a request. It ends when this is dropped, also by a panic.
pub(super) struct Wait {
    calls: Arc<Calls>,
    unique: u64,
}

impl Wait {
    /// Whether a signal has ended it.
    pub fn is_over(&self) -> bool {
        self.calls.waiting.is_over(self.unique)
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.calls.waiting.end(self.unique);
    }
}

/// Fails a request for which the client returned the wrong kind of reply.
pub(super) fn unexpected(reply: Reply) {
    tracing::error!(unique = reply.unique(), "the client's reply does not match the request");
    reply.error(Errno::IO);
}
