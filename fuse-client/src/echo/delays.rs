//! Delays the replies to programs that an echo would otherwise disturb.
//!
//! Invariants:
//! * While the performer has a mount of its own, `umount` does not wait for the last flush. So no change and no `close`
//!   returns in that time while the mount is *exposed*: it has unflushed changes, and no writer whose `close` is yet to
//!   come keeps it busy.
//! * `execve` fails with `ETXTBSY` if its open returns while an echo has the file open for writing. So that open waits
//!   for the echo, and no such echo begins before the file is released.

use crate::device::protocol::CopyRange;
use crate::device::{Answer, Operation, Reply, Request};
use crate::fs::FMODE_EXEC;
use crate::pool;
use holdfast_types::InodeId;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(1);
/// A writer counts once it has kept its file open for this long. The performer would make way for each shorter one.
const WRITER_AGE: Duration = Duration::from_millis(100);

/// Whether the cluster has everything that the mount has acknowledged, or will never get more.
pub(super) type IsFlushed = Arc<dyn Fn() -> bool + Send + Sync>;

#[derive(Default)]
struct State {
    /// Set while the performer has a mount of its own.
    hidden: Option<IsFlushed>,
    /// The handles that were written to since their last `close`, and when that began.
    writers: HashMap<u64, Instant>,
    /// The file that an echo opens for writing.
    writing: Option<InodeId>,
    /// The files that `execve` has opened, by their handles.
    executed: HashMap<u64, InodeId>,
}

#[derive(Clone, Default)]
pub(super) struct Delays(Arc<Mutex<State>>);

impl Delays {
    /// Call this before checking that the mount is not exposed, so that no change gets in between.
    pub fn begin_hiding(&self, is_flushed: IsFlushed) {
        self.0.lock().hidden = Some(is_flushed);
    }

    pub fn end_hiding(&self) {
        self.0.lock().hidden = None;
    }

    /// Whether an `umount` could succeed now, and would have to wait for a flush.
    pub fn is_exposed(&self, is_flushed: &IsFlushed) -> bool {
        let has_writer = self.0.lock().writers.values().any(|since| since.elapsed() >= WRITER_AGE);
        !has_writer && !is_flushed()
    }

    /// Runs an echo that opens a file for writing, unless the file is being executed.
    pub fn writing<T>(&self, file: InodeId, echo: impl FnOnce() -> T) -> Option<T> {
        let mut state = self.0.lock();
        if state.executed.values().any(|executed| *executed == file) {
            return None;
        }
        state.writing = Some(file);
        drop(state);
        let result = echo();
        self.0.lock().writing = None;
        Some(result)
    }

    /// The reply with which the file system must answer a program's request.
    pub fn apply(&self, request: &Request<'_>, reply: Reply) -> Reply {
        match request.operation {
            Operation::Open { flags } if flags & FMODE_EXEC != 0 => {
                let (this, file) = (self.clone(), request.inode);
                reply.intercepted_by(move |reply, result| this.answer_exec(file, reply, result))
            }
            Operation::Release { handle } => {
                let mut state = self.0.lock();
                state.executed.remove(&handle);
                state.writers.remove(&handle);
                reply
            }
            Operation::Write { from_cache: false, handle, .. }
            | Operation::Allocate { handle, .. }
            | Operation::Copy(CopyRange { handle, .. }) => {
                self.0.lock().writers.entry(handle).or_insert_with(Instant::now);
                reply
            }
            Operation::Flush { handle, .. } => {
                self.0.lock().writers.remove(&handle);
                self.delay_change(reply)
            }
            Operation::Write { from_cache: true, .. }
            | Operation::Create { .. }
            | Operation::MakeNode { .. }
            | Operation::MakeDirectory { .. }
            | Operation::Symlink { .. }
            | Operation::Link { .. }
            | Operation::Unlink { .. }
            | Operation::RemoveDirectory { .. }
            | Operation::Rename { .. }
            | Operation::SetAttributes(_)
            | Operation::SetXattr { .. }
            | Operation::RemoveXattr { .. } => self.delay_change(reply),
            _ => reply,
        }
    }

    /// The performer may wait for a lock that the change holds. The flush then ends the delay, and it comes because only
    /// writers can add to the buffer meanwhile.
    fn delay_change(&self, reply: Reply) -> Reply {
        let this = self.clone();
        reply.intercepted_by(move |reply, result| this.answer_change(reply, result))
    }

    fn answer_exec(self, file: InodeId, reply: Reply, result: Result<Answer, Errno>) {
        let mut state = self.0.lock();
        if let Ok(Answer::Opened(handle, _)) = result {
            state.executed.insert(handle, file);
        }
        let must_wait = state.writing == Some(file);
        drop(state);
        if must_wait {
            answer_when(move || self.0.lock().writing != Some(file), reply, result);
        } else {
            reply.finish(result);
        }
    }

    fn answer_change(self, reply: Reply, result: Result<Answer, Errno>) {
        if self.0.lock().hidden.is_none() {
            return reply.finish(result);
        }
        let is_due = move || {
            let hidden = self.0.lock().hidden.clone();
            hidden.is_none_or(|is_flushed| !self.is_exposed(&is_flushed))
        };
        answer_when(is_due, reply, result);
    }
}

/// Sends a reply later. It loses its timeouts, because an invalidation may overtake it.
fn answer_when(is_due: impl Fn() -> bool + Send + 'static, reply: Reply, mut result: Result<Answer, Errno>) {
    match &mut result {
        Ok(Answer::Entry(entry) | Answer::Created(entry, ..)) => {
            entry.name_valid = Duration::ZERO;
            entry.attributes_valid = Duration::ZERO;
        }
        Ok(Answer::Attributes(_, valid)) => *valid = Duration::ZERO,
        _ => {}
    }
    pool::run(move || {
        while !is_due() {
            std::thread::sleep(POLL);
        }
        reply.finish(result);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{Caller, Sink};
    use bytes::Bytes;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc;

    struct Sent(mpsc::Sender<()>);

    impl Sink for Sent {
        fn send(&self, _: u64, _: Result<Answer, Errno>) {
            self.0.send(()).expect("the test waits");
        }
    }

    /// Returns the channel on which the kernel would get the reply.
    fn serve(delays: &Delays, operation: Operation<'_>) -> mpsc::Receiver<()> {
        let (sender, sent) = mpsc::channel();
        let request = Request { unique: 1, inode: InodeId(7), caller: Caller { uid: 0, gid: 0, pid: 1 }, operation };
        delays.apply(&request, Reply::new(1, 1, Arc::new(Sent(sender)))).done();
        sent
    }

    #[test]
    fn a_change_waits_for_a_writer_and_that_writers_close_for_the_flush() {
        let (delays, flushed) = (Delays::default(), Arc::<AtomicBool>::default());
        let is_flushed = flushed.clone();
        delays.begin_hiding(Arc::new(move || is_flushed.load(Ordering::SeqCst)));
        let removal = serve(&delays, Operation::Unlink { name: b"a" });
        assert!(removal.recv_timeout(Duration::from_millis(1500)).is_err(), "no time limit ends the wait");
        let (handle, data) = (3, Bytes::new());
        let write = Operation::Write {
            handle,
            offset: 0,
            data,
            flags: 0,
            from_cache: false,
            kill_set_ids: false,
            fills: false,
        };
        serve(&delays, write).try_recv().expect("a write never waits");
        removal.recv().expect("the writer keeps the mount busy");
        let close = serve(&delays, Operation::Flush { handle, owner: 0 });
        assert!(close.recv_timeout(WRITER_AGE).is_err());
        flushed.store(true, Ordering::SeqCst);
        close.recv().expect("the mount is flushed");
    }
}
