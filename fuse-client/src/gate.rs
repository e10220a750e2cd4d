//! The gate of a mount with the option `gate`: until the plugin that started the mount opens it, the plugin decides on
//! each request (see [`holdfast_mounts::gate`]).
//!
//! Invariants:
//! * While the gate is closed, a request that names a file is served only with the plugin's consent. Requests on open
//!   handles need none, because the open had it. Without a verdict the request fails.
//! * While the gate is closed the kernel may not cache attributes, so even a new caller's `stat` of the root arrives
//!   here.
//! * A serving thread waits here, as it otherwise does only briefly for the order of appends (`device/arrivals.rs`). The
//!   waiting request stays in that thread's buffer, where a restarted worker finds it, and further requests stay in the
//!   kernel's queue. The plugin needs no answer from this mount to reach its verdict, or to fence the holder.

use crate::callers::{Callers, Pending};
use crate::device::{Answer, Entry, Operation, Reply, Request, Service, Sink};
use crate::options::Options;
use holdfast_mounts::gate::{Gates, Question, Verdict};
use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a request waits for its verdict: as long as the Docker engine waits for a mount.
const VERDICT_TIMEOUT: Duration = Duration::from_mins(2);
/// How often a waiting thread checks whether its caller was killed, or retries a restarted plugin.
const POLL: Duration = Duration::from_millis(100);

/// Puts `service` behind a gate, which is open from the start unless the options ask for one.
pub(crate) fn guard<S: Service>(service: S, point: &Path, options: &Options) -> Gated<S> {
    let gates = Gates::of(point.parent().unwrap_or(point));
    let name = point.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let generation = options.generation.0;
    let is_open = AtomicBool::new(!options.gate || gates.is_open(&name, generation));
    Gated { service, gates, name, generation, is_open }
}

/// A service behind a gate.
pub(crate) struct Gated<S> {
    service: S,
    gates: Gates,
    name: String,
    generation: u64,
    is_open: AtomicBool,
}

impl<S: Service> Service for Gated<S> {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        if self.is_open.load(Ordering::Acquire) || is_exempt(&request.operation) {
            return self.service.serve(request, reply);
        }
        let question = Question {
            name: self.name.clone(),
            generation: self.generation,
            thread: request.caller.pid,
            changes: !is_read(&request.operation),
        };
        match self.verdict(&question) {
            Verdict::Pass => {
                let uncached = Reply::new(reply.unique(), reply.pid(), Arc::new(Uncached(Mutex::new(Some(reply)))));
                self.service.serve(request, uncached);
            }
            Verdict::Open => {
                self.is_open.store(true, Ordering::Release);
                self.service.serve(request, reply);
            }
            Verdict::Refuse => reply.error(Errno::IO),
        }
    }
}

impl<S> Gated<S> {
    /// Asks until the plugin answers, the caller is killed or the time is up.
    fn verdict(&self, question: &Question) -> Verdict {
        // A child of this worker makes the kernel write its pages back.
        if !question.changes && Callers::host().is_our_child(question.thread) == Ok(true) {
            return Verdict::Pass;
        }
        let deadline = Instant::now() + VERDICT_TIMEOUT;
        let waits =
            || Instant::now() < deadline && Callers::host().pending_signals(question.thread) != Ok(Pending::Kill);
        loop {
            if self.gates.is_open(&self.name, self.generation) {
                return Verdict::Open;
            }
            match self.ask(question, waits) {
                Ok(verdict) => return verdict,
                Err(_) if waits() => std::thread::sleep(POLL),
                Err(error) => {
                    tracing::warn!(%error, thread = question.thread, "request failed: the plugin has not taken the volume over");
                    return Verdict::Refuse;
                }
            }
        }
    }

    fn ask(&self, question: &Question, waits: impl Fn() -> bool) -> io::Result<Verdict> {
        let mut stream = self.gates.connect()?;
        stream.set_read_timeout(Some(POLL))?;
        stream.write_all(question.line().as_bytes())?;
        let mut reader = BufReader::new(stream);
        let mut line = String::new();
        loop {
            match reader.read_line(&mut line) {
                Err(error) if error.kind() == ErrorKind::WouldBlock && waits() => {}
                read => return read.and_then(|_| Verdict::parse(&line).ok_or(ErrorKind::UnexpectedEof.into())),
            }
        }
    }
}

/// Whether a request names no file, or uses a handle whose open has passed the gate.
fn is_exempt(operation: &Operation<'_>) -> bool {
    matches!(
        operation,
        Operation::Forget { .. }
            | Operation::BatchForget(_)
            | Operation::Interrupt { .. }
            | Operation::Destroy
            | Operation::StatFs
            | Operation::SyncAll
            | Operation::GetAttributes { handle: Some(_) }
            | Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Seek { .. }
            | Operation::Allocate { .. }
            | Operation::Copy(_)
            | Operation::TestLock { .. }
            | Operation::SetLock { .. }
            | Operation::Flush { .. }
            | Operation::Fsync { .. }
            | Operation::Release { .. }
            | Operation::ReadDirectory { .. }
            | Operation::FsyncDirectory { .. }
            | Operation::ReleaseDirectory { .. }
    )
}

/// Whether a request is known to change nothing.
fn is_read(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Open { flags } => flags & OFlags::RWMODE.bits() == OFlags::RDONLY.bits(),
        Operation::Lookup { .. }
        | Operation::GetAttributes { .. }
        | Operation::GetAllAttributes
        | Operation::ReadLink
        | Operation::GetXattr { .. }
        | Operation::ListXattrs { .. }
        | Operation::OpenDirectory { .. }
        | Operation::Access { .. } => true,
        _ => false,
    }
}

/// Forwards an answer with its cache timeouts set to zero.
struct Uncached(Mutex<Option<Reply>>);

impl Sink for Uncached {
    fn send(&self, _: u64, result: Result<Answer, Errno>) {
        let never = Duration::ZERO;
        let result = result.map(|answer| match answer {
            Answer::Attributes(attributes, _) => Answer::Attributes(attributes, never),
            Answer::AllAttributes(attributes, _) => Answer::AllAttributes(attributes, never),
            Answer::Entry(entry) => Answer::Entry(Entry { attributes_valid: never, ..entry }),
            other => other,
        });
        if let Some(reply) = self.0.lock().take() {
            reply.finish(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::Caller;
    use holdfast_types::InodeId;
    use std::sync::mpsc;

    /// Answers every request.
    struct Served;

    impl Service for Served {
        fn serve(&self, _: Request<'_>, reply: Reply) {
            reply.done();
        }
    }

    struct Results(mpsc::Sender<Result<(), Errno>>);

    impl Sink for Results {
        fn send(&self, _: u64, result: Result<Answer, Errno>) {
            self.0.send(result.map(drop)).expect("the test listens");
        }
    }

    fn gated(directory: &Path) -> Arc<dyn Service> {
        let options = Options::parse(&["gate,instance=a,generation=7".into()]).expect("valid");
        Arc::new(guard(Served, &directory.join("db"), &options))
    }

    fn call(service: &dyn Service, pid: u32, operation: Operation<'_>) -> Result<(), Errno> {
        let (sender, result) = mpsc::channel();
        let request = Request { unique: 2, inode: InodeId::ROOT, caller: Caller { uid: 0, gid: 0, pid }, operation };
        service.serve(request, Reply::new(2, pid, Arc::new(Results(sender))));
        result.recv().expect("answered")
    }

    #[test]
    fn only_a_closed_gate_asks_the_plugin() {
        let directory = tempfile::tempdir().expect("a folder");
        let listener = Gates::of(directory.path()).listen().expect("listens");
        let plugin = std::thread::spawn(move || {
            // An empty reply simulates a plugin that is killed before it replies.
            [Verdict::Pass.line(), Verdict::Refuse.line(), "", Verdict::Open.line()].map(|answer| {
                let (mut stream, mut line) = (listener.accept().expect("asked").0, String::new());
                BufReader::new(&stream).read_line(&mut line).expect("a line");
                stream.write_all(answer.as_bytes()).expect("answered");
                Question::parse(&line).map(|question| (question.name, question.generation, question.changes))
            })
        });
        let (service, pid) = (gated(directory.path()), std::process::id());
        let write = || Operation::Open { flags: OFlags::WRONLY.bits() };
        assert_eq!(call(&*service, pid, Operation::Open { flags: 0 }), Ok(()));
        assert_eq!(call(&*service, pid, Operation::Release { handle: 1 }), Ok(()));
        assert_eq!(call(&*service, pid, Operation::Unlink { name: b"f" }), Err(Errno::IO));
        assert_eq!(call(&*service, pid, write()), Ok(()));
        let asked = [false, true, true, true].map(|changes| Some(("db".to_owned(), 7, changes)));
        assert_eq!(plugin.join().expect("ends"), asked);
        assert_eq!(call(&*service, pid, write()), Ok(()), "no plugin is left to ask");
    }

    #[test]
    fn a_restarted_worker_without_a_plugin_needs_its_generations_gate_open() {
        const KILLED: u32 = u32::MAX - 7;
        let directory = tempfile::tempdir().expect("a folder");
        let gates = Gates::of(directory.path());
        drop(gates.listen().expect("creates the directory"));
        for (generation, expected) in [(6, Err(Errno::IO)), (7, Ok(()))] {
            gates.close("db").and_then(|()| gates.open("db", generation)).expect("written");
            assert_eq!(call(&*gated(directory.path()), KILLED, Operation::ReadLink), expected);
        }
    }
}
