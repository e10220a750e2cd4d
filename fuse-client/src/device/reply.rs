//! The obligation to reply to one request.
//!
//! Invariant: every request that expects a reply gets exactly one. Dropping an unused [`Reply`] sends `EIO`, so a bug
//! fails one system call instead of hanging a process.

use super::encode::Answer;
use super::protocol::Caller;
use rustix::io::Errno;
use std::sync::Arc;
use std::time::Instant;

/// The destination of replies.
pub trait Sink: Send + Sync {
    /// Sends the reply to request `unique`. Never blocks.
    fn send(&self, unique: u64, result: Result<Answer, Errno>);
}

/// The obligation to reply to a request.
pub struct Reply {
    unique: u64,
    caller: Caller,
    asked: Instant,
    sink: Option<Arc<dyn Sink>>,
    before_sending: Option<Box<dyn FnOnce() + Send>>,
}

impl Reply {
    /// A reply through `sink` to request `unique`, on which thread `pid` waits.
    pub fn new(unique: u64, pid: u32, sink: Arc<dyn Sink>) -> Self {
        let caller = Caller { uid: Caller::UNKNOWN_ID, gid: Caller::UNKNOWN_ID, pid };
        Self { unique, caller, asked: Instant::now(), sink: Some(sink), before_sending: None }
    }

    /// The same reply, which also knows the user and group of its request.
    #[must_use]
    pub fn to(mut self, Caller { uid, gid, .. }: Caller) -> Self {
        self.caller.uid = uid;
        self.caller.gid = gid;
        self
    }

    /// The same reply, which runs `step` just before it is sent. `step` must not block.
    #[must_use]
    pub fn preceded_by(mut self, step: impl FnOnce() + Send + 'static) -> Self {
        self.before_sending = Some(Box::new(step));
        self
    }

    /// A reply that hands its result to `step`, with this one to send it through. `step` must not block.
    #[must_use]
    pub fn intercepted_by(self, step: impl FnOnce(Self, Result<Answer, Errno>) + Send + 'static) -> Self {
        let Self { unique, caller, asked, .. } = self;
        let sink = Interceptor(parking_lot::Mutex::new(Some(move |result| step(self, result))));
        Self { unique, caller, asked, sink: Some(Arc::new(sink)), before_sending: None }
    }

    /// When the request arrived.
    pub fn asked(&self) -> Instant {
        self.asked
    }

    /// The waiting thread, with its user and group.
    pub fn caller(&self) -> Caller {
        self.caller
    }

    /// The request id.
    pub fn unique(&self) -> u64 {
        self.unique
    }

    /// The waiting thread, or 0 if it is not visible in our PID namespace.
    pub fn pid(&self) -> u32 {
        self.caller.pid
    }

    /// Sends the reply.
    pub fn finish(mut self, result: Result<Answer, Errno>) {
        if let Some(step) = self.before_sending.take() {
            step();
        }
        if let Some(sink) = self.sink.take() {
            sink.send(self.unique, result);
        }
    }

    /// Replies with success and no value.
    pub fn done(self) {
        self.finish(Ok(Answer::Done));
    }

    /// Replies with an error.
    pub fn error(self, errno: Errno) {
        self.finish(Err(errno));
    }

    /// Discards the reply of a request that expects none (`FORGET`, `INTERRUPT`).
    pub fn unneeded(mut self) {
        self.sink = None;
    }
}

struct Interceptor<F>(parking_lot::Mutex<Option<F>>);

impl<F: FnOnce(Result<Answer, Errno>) + Send> Sink for Interceptor<F> {
    fn send(&self, _: u64, result: Result<Answer, Errno>) {
        let step = self.0.lock().take();
        if let Some(step) = step {
            step(result);
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if let Some(sink) = self.sink.take() {
            tracing::error!(unique = self.unique, "request dropped without a reply");
            sink.send(self.unique, Err(Errno::IO));
        }
    }
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reply").field("unique", &self.unique).finish_non_exhaustive()
    }
}
