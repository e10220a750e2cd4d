//! A service that passes each request on, and looks at its reply if anything is to be recorded.

use super::recorder::Recorder;
use super::window::Sample;
use crate::cache::Name;
use crate::device::{Answer, Operation, Reply, Request, Service, Sink};
use holdfast_telemetry::trace::{Kind, Span};
use holdfast_types::InodeId;
use parking_lot::Mutex;
use rustix::fs::RenameFlags;
use rustix::io::Errno;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

thread_local! {
    /// The request that this thread is dispatching. A reply to it from this thread has not waited for the cluster.
    static DISPATCHING: Cell<u64> = const { Cell::new(0) };
}

/// Errors that mean that a request could not be served, as opposed to answers such as "no such file".
const FAILURES: [Errno; 6] = [Errno::IO, Errno::NOSPC, Errno::DQUOT, Errno::STALE, Errno::INTR, Errno::NOTCONN];

/// A service whose requests are recorded.
pub(crate) struct Observer<S> {
    pub service: S,
    pub recorder: Arc<Recorder>,
}

/// What a successful reply tells about paths.
enum Lesson {
    Name(Box<[u8]>),
    Listing,
    Rename { name: Box<[u8]>, to: Name, is_exchange: bool },
    Open,
}

impl Lesson {
    fn of(operation: &Operation<'_>) -> Option<Self> {
        match *operation {
            // These resolve a file handle, and are no names.
            Operation::Lookup { name: b"." | b".." } => None,
            Operation::Lookup { name }
            | Operation::Create { name, .. }
            | Operation::MakeNode { name, .. }
            | Operation::MakeDirectory { name, .. }
            | Operation::Link { name, .. } => Some(Self::Name(name.into())),
            Operation::ReadDirectory { plus: true, .. } => Some(Self::Listing),
            Operation::Rename { name, to_parent, to_name, flags } => {
                let is_exchange = flags & RenameFlags::EXCHANGE.bits() != 0;
                Some(Self::Rename { name: name.into(), to: (to_parent, to_name.into()), is_exchange })
            }
            Operation::Open { .. } => Some(Self::Open),
            _ => None,
        }
    }

    /// `target` is the request's inode: the file, or the directory of the name.
    fn learn(self, target: InodeId, answer: &Answer, recorder: &Recorder) {
        match (self, answer) {
            (Self::Name(name), Answer::Entry(entry)) => recorder.paths().named(target, name, entry.node),
            (Self::Name(name), Answer::Created(entry, ..)) => {
                let mut paths = recorder.paths();
                paths.named(target, name, entry.attributes.inode);
                paths.opened(entry.attributes.inode);
            }
            (Self::Listing, Answer::Directory(listing)) => {
                let mut paths = recorder.paths();
                for (name, inode) in listing.names().filter(|(name, _)| !matches!(*name, b"." | b"..")) {
                    paths.named(target, name.into(), inode);
                }
            }
            (Self::Rename { name, to, is_exchange }, _) => recorder.paths().renamed((target, name), to, is_exchange),
            (Self::Open, _) => recorder.paths().opened(target),
            (Self::Name(_) | Self::Listing, _) => {}
        }
    }
}

/// A request whose reply is awaited.
struct Observed {
    reply: Reply,
    operation: &'static str,
    inode: InodeId,
    is_file_work: bool,
    lesson: Option<Lesson>,
    /// Set if the request is counted.
    begun: Option<Instant>,
    span: Span,
}

struct ObservedSink {
    recorder: Arc<Recorder>,
    request: Mutex<Option<Observed>>,
}

impl<S: Service> Service for Observer<S> {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        use Operation::{Allocate, BatchForget, Forget, Fsync, Interrupt, Open, Read, Release, SetLock, Write};
        match request.operation {
            Forget { .. } | BatchForget(_) | Interrupt { .. } => return self.service.serve(request, reply),
            Release { .. } => self.recorder.paths().released(request.inode),
            _ => {}
        }
        let Request { unique, inode, .. } = request;
        let operation = <&str>::from(&request.operation);
        let mut span = Span::root(Kind::Server, format_args!("fuse.{operation}"));
        let lesson = Lesson::of(&request.operation);
        let begun = self.recorder.is_watched().then(Instant::now);
        if span.is_sampled() {
            span.number("holdfast.inode", inode.0).number("holdfast.caller.pid", request.caller.pid.into());
            self.recorder.traces().begin(unique, span.context());
        } else if lesson.is_none() && begun.is_none() {
            return self.service.serve(request, reply);
        }
        let is_file_work = matches!(
            request.operation,
            Open { .. }
                | Read { .. }
                | Write { .. }
                | Fsync { .. }
                | Allocate { .. }
                | Operation::Copy(_)
                | SetLock { .. }
        );
        let pid = reply.pid();
        let observed = Observed { reply, operation, inode, is_file_work, lesson, begun, span };
        let sink = ObservedSink { recorder: self.recorder.clone(), request: Mutex::new(Some(observed)) };
        DISPATCHING.set(unique);
        self.service.serve(request, Reply::new(unique, pid, Arc::new(sink)));
        DISPATCHING.set(0);
    }
}

impl Sink for ObservedSink {
    fn send(&self, unique: u64, result: Result<Answer, Errno>) {
        let Some(Observed { reply, operation, inode, is_file_work, lesson, begun, mut span }) =
            self.request.lock().take()
        else {
            return;
        };
        // Before the reply, so that the caller's next request finds it recorded.
        if let (Some(lesson), Ok(answer)) = (lesson, &result) {
            lesson.learn(inode, answer, &self.recorder);
        }
        let (read_bytes, written_bytes) = match &result {
            Ok(Answer::Data(pieces)) if is_file_work => (pieces.iter().map(|piece| piece.len() as u64).sum(), 0),
            Ok(Answer::Written(bytes)) => (0, u64::from(*bytes)),
            Ok(_) | Err(_) => (0, 0),
        };
        let errno = result.as_ref().err().copied();
        let failure = errno.filter(|errno| FAILURES.contains(errno));
        if let Some(begun) = begun {
            let file = is_file_work.then_some(inode);
            let is_hit = DISPATCHING.get() == unique;
            let failed = failure.is_some();
            let took = begun.elapsed();
            self.recorder.count(&Sample { operation, file, took, read_bytes, written_bytes, is_hit, failed });
        }
        reply.finish(result);
        if span.is_sampled() {
            self.recorder.traces().end(unique);
            span.number("holdfast.bytes", read_bytes + written_bytes);
            span.number("holdfast.errno", errno.map_or(0, |errno| errno.raw_os_error().unsigned_abs().into()));
            if let Some(failure) = failure {
                span.fail(failure);
            }
        }
    }
}
