//! Negotiation and the serving threads.

use super::abi::{self, REQUEST_BYTES_MAX, init};
use super::arrivals::Arrivals;
use super::buffer::{BUFFER_BYTES, Received, RequestBuffer, WRITE_HEAD_BYTES};
use super::crew::{Crew, Member, READERS, threads_for_host};
use super::dispatch::{Dispatcher, Keep};
use super::encode::{Answer, InitAnswer};
use super::reply::Sink;
use super::transport::Transport;
use super::{Channel, Service, decode, encode};
use bytes::Bytes;
use rustix::io::Errno;
use std::sync::Arc;

/// The descriptors of a mount. Its threads share them, so a new thread needs nothing of the supervisor.
pub const CHANNELS: usize = 2;

/// Limit on the kernel's background requests, which are read-ahead and asynchronous direct I/O. It is negotiated once, and
/// the callers fill it only as far as the latency requires. 256 reads of 128 KiB are 25 Gbit/s at 10 ms.
pub fn background_max(threads: usize) -> u16 {
    32 * threads as u16
}

/// The features that we request:
/// * Parallel reads and directory operations, large requests, and attributes in listings.
/// * `ASYNC_DIO`: `io_submit` and io_uring queue their requests instead of waiting for each.
/// * `AUTO_INVAL_DATA`: a `read` of cached pages revalidates the file once its attributes have expired.
/// * `CACHE_SYMLINKS`: safe because a symlink's target never changes and inode numbers are never reused.
/// * `HANDLE_KILLPRIV_V2`: we clear set-id bits as Linux does, so the kernel need not ask before each write.
/// * `HAS_SYNCFS`: `sync(2)` waits for us, even on a mount that is not `fuseblk`.
/// * `POSIX_LOCKS`, `FLOCK_LOCKS`: locks apply across hosts.
/// * `POSIX_ACL`: the kernel enforces ACLs. It needs `DONT_MASK`, because a directory's default ACL overrides the
///   umask, and `SETXATTR_EXT`, which reports that an ACL change clears the set-group-id bit.
/// * `DIRECT_IO_ALLOW_MMAP`: files opened on a shared volume bypass the page cache but can still be mapped.
/// * `EXPORT_SUPPORT`: a file handle outlives the kernel's inode, so NFS can export the mount.
///
/// Deliberately left out:
/// * `ATOMIC_O_TRUNC`: `O_RDONLY|O_TRUNC` on a running program would truncate it before failing with `ETXTBSY`. Without
///   it, a truncating open costs one more request, whose reply carries the new mode.
/// * The write-back cache, unless the mount asks for it: the kernel would ignore size changes by other hosts.
/// * `CREATE_SUPP_GROUP`: the kernel itself clears the set-group-id bit of a new file.
const WANTED: u64 = init::ASYNC_READ
    | init::ASYNC_DIO
    | init::POSIX_LOCKS
    | init::EXPORT_SUPPORT
    | init::POSIX_ACL
    | init::DONT_MASK
    | init::SETXATTR_EXT
    | init::FLOCK_LOCKS
    | init::BIG_WRITES
    | init::AUTO_INVAL_DATA
    | init::DO_READDIRPLUS
    | init::READDIRPLUS_AUTO
    | init::PARALLEL_DIROPS
    | init::MAX_PAGES
    | init::CACHE_SYMLINKS
    | init::HANDLE_KILLPRIV_V2
    | init::INIT_EXT
    | init::HAS_SYNCFS
    | init::HAS_EXPIRE_ONLY
    | init::DIRECT_IO_ALLOW_MMAP;

/// How far the kernel may rely on its own view of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    /// Other hosts may change the volume.
    Shared,
    /// No other host can mount the volume, so the kernel's file sizes are exact.
    Exclusive,
    /// Like `Exclusive`, with the kernel's write-back cache.
    WriteBack,
}

/// The features that one mount requests.
///
/// With `ALLOW_IDMAP` the mount can be idmapped, for user namespaces, but only requests that create an inode name their
/// user. `credentials` must then find every caller in `/proc`, which is possible only in the initial PID namespace.
fn wanted(caching: Caching, sees_all_processes: bool) -> u64 {
    let only_if = |condition: bool, flag: u64| if condition { flag } else { 0 };
    WANTED
        | only_if(caching == Caching::WriteBack, init::WRITEBACK_CACHE)
        | only_if(sees_all_processes, init::ALLOW_IDMAP)
}

/// The result of the INIT negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Negotiated {
    /// The kernel's minor protocol version.
    pub minor: u32,
    /// The enabled feature flags.
    pub flags: u64,
}

impl Negotiated {
    /// Whether a feature is enabled.
    pub fn has(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }
}

/// Tracks in-flight requests, so that the next worker can serve those that this one leaves unanswered.
pub trait RequestLog: Send + Sync + 'static {
    /// How many serving threads can have a request buffer.
    fn threads_max(&self) -> usize;
    /// A serving thread's request buffer. A request left in it at exit may not have been served.
    fn room(&self, thread: usize) -> Box<dyn RequestBuffer>;
    /// A request was dispatched, and may already have been answered. For a write, `request` excludes the payload, which
    /// is in `data`.
    fn served(&self, channel: usize, request: &[u8], data: Option<Bytes>);
    /// A request was answered.
    fn answered(&self, unique: u64);
}

/// A request that the previous worker left unanswered.
#[derive(Clone, Debug)]
pub struct Unanswered {
    /// The descriptor that it was read from, which the reply must use.
    pub channel: usize,
    /// The raw request.
    pub bytes: Vec<u8>,
}

impl Unanswered {
    /// The request id.
    pub fn unique(&self) -> u64 {
        decode::header(&self.bytes).map_or(0, |header| header.unique)
    }
}

/// Replies on the request's transport, then updates the request log.
struct LoggedSink<T> {
    channel: Arc<T>,
    request_log: Arc<dyn RequestLog>,
}

impl<T: Transport> Sink for LoggedSink<T> {
    fn send(&self, unique: u64, result: Result<Answer, Errno>) {
        Sink::send(&*self.channel, unique, result);
        self.request_log.answered(unique);
    }
}

/// What the serving threads of one channel share.
struct Serving<T> {
    channel: Arc<T>,
    sink: Arc<dyn Sink>,
    /// The position of `channel` in the session.
    index: usize,
    dispatcher: Dispatcher,
    /// `None` if the kernel sends the pieces of a write one at a time.
    arrivals: Option<Arc<Arrivals>>,
    request_log: Option<Arc<dyn RequestLog>>,
}

/// The state of all serving threads, before they start.
pub struct Servers<T = Channel>(Vec<Serving<T>>);

impl<T: Transport> Servers<T> {
    /// Serves the requests of the previous worker, on this thread.
    pub fn replay(&self, left: Vec<Unanswered>) {
        for request in left {
            self.0[request.channel % CHANNELS].serve_one(Received { bytes: &request.bytes, data: None });
        }
        // Those are answered or recorded now. A spare thread may never start, so its buffer is freed here.
        if let Some(request_log) = &self.0[0].request_log {
            (READERS..request_log.threads_max()).for_each(|thread| drop(request_log.room(thread)));
        }
    }
}

/// Why a FUSE session cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The kernel's protocol version is not supported.
    #[error("kernel speaks FUSE {major}.{minor}; {}.{} or newer is needed (Linux 5.4)", abi::MAJOR, abi::MINOR_LEAST)]
    Protocol {
        /// The kernel's major version.
        major: u32,
        /// The kernel's minor version.
        minor: u32,
    },
    /// The kernel's first request is not INIT, or the mount vanished before it.
    #[error("the mount ended before the kernel sent FUSE_INIT")]
    NoInit,
    /// A call to the device failed.
    #[error("/dev/fuse: {0}")]
    Device(#[from] Errno),
    /// A thread could not be started.
    #[error("cannot start a serving thread: {0}")]
    Thread(#[source] std::io::Error),
}

/// A mount that is being served.
#[derive(Debug)]
pub struct Session<T = Channel> {
    crew: Option<Arc<Crew>>,
    /// [`CHANNELS`] of them, once serving has started.
    channels: Vec<Arc<T>>,
    negotiated: Negotiated,
}

impl<T: Transport> Session<T> {
    /// Negotiates with the kernel over a newly mounted transport. Requests wait until [`Session::serve`].
    ///
    /// # Errors
    /// [`SessionError`] if the negotiation fails.
    pub fn negotiate(channel: T, caching: Caching) -> Result<Self, SessionError> {
        let mut buffer = vec![0u8; BUFFER_BYTES];
        let length = channel.receive(&mut buffer.prepare())?.ok_or(SessionError::NoInit)?;
        let bytes = &buffer[..length];
        let header =
            decode::header(bytes).filter(|header| header.opcode == abi::op::INIT).ok_or(SessionError::NoInit)?;
        let asked = decode::init(bytes).ok_or(SessionError::NoInit)?;
        if asked.major != abi::MAJOR || asked.minor < abi::MINOR_LEAST {
            let _ = channel.send_message(header.unique, -Errno::PROTO.raw_os_error(), &[], &[]);
            return Err(SessionError::Protocol { major: asked.major, minor: asked.minor });
        }
        let flags = asked.offered & wanted(caching, holdfast_mounts::sees_all_processes());
        let negotiated = Negotiated { minor: asked.minor, flags };
        let answer = InitAnswer {
            flags: negotiated.flags,
            readahead: asked.readahead.max(REQUEST_BYTES_MAX),
            write: REQUEST_BYTES_MAX,
            background: background_max(threads_for_host()),
        };
        channel.send_message(header.unique, 0, &encode::init(&answer), &[])?;
        tracing::debug!(
            minor = asked.minor,
            flags = format_args!("{:#x}", negotiated.flags),
            "negotiated with the kernel"
        );
        Ok(Self { crew: None, channels: vec![Arc::new(channel)], negotiated })
    }

    /// Resumes the session that a previous worker negotiated. `channels` must not be empty.
    pub fn resume(channels: Vec<T>, negotiated: Negotiated) -> Self {
        assert!(!channels.is_empty(), "a mount has a channel");
        Self { crew: None, channels: channels.into_iter().map(Arc::new).collect(), negotiated }
    }

    /// Whether the kernel still waits for the reply to a request that a serving thread has read from its descriptor.
    ///
    /// The probe replies to the request's *interrupt*, which leaves the request itself untouched. If the request was
    /// interrupted, `EAGAIN` makes the kernel send the interrupt again.
    pub(crate) fn is_left(&self, left: &Unanswered) -> bool {
        const INTERRUPTION: u64 = 1;
        let ask = |channel: &Arc<T>| {
            channel.send_message(left.unique() | INTERRUPTION, -Errno::AGAIN.raw_os_error(), &[], &[])
        };
        // EINVAL: the request is pending and was not interrupted.
        matches!(self.channels.get(left.channel).map(ask), Some(Ok(()) | Err(Errno::INVAL)))
    }

    /// Fails a request of the previous worker.
    pub(crate) fn fail(&self, left: &Unanswered, errno: Errno) {
        Sink::send(&*self.channels[left.channel], left.unique(), Err(errno));
    }

    /// Returns the channels in order, and creates those that are missing.
    ///
    /// # Errors
    /// If the descriptor cannot be cloned.
    pub fn channels(&mut self) -> Result<&[Arc<T>], SessionError> {
        while self.channels.len() < CHANNELS {
            self.channels.push(Arc::new(self.channels[0].duplicate()?));
        }
        Ok(&self.channels)
    }

    /// The result of the negotiation.
    pub fn negotiated(&self) -> Negotiated {
        self.negotiated
    }

    /// The first channel, for notifications.
    pub fn channel(&self) -> Arc<T> {
        self.channels[0].clone()
    }

    /// Prepares to serve requests. `keep` copies a write's data so that it outlives the request.
    ///
    /// # Errors
    /// If the descriptor cannot be cloned.
    pub fn servers(
        &mut self,
        service: Arc<dyn Service>,
        keep: Keep,
        request_log: Option<Arc<dyn RequestLog>>,
    ) -> Result<Servers<T>, SessionError> {
        let dispatcher = Dispatcher { service, keep, long_xattrs: self.negotiated.has(init::SETXATTR_EXT) };
        let arrivals = self.negotiated.has(init::ASYNC_DIO).then(Arc::<Arrivals>::default);
        let mut servers = Vec::new();
        for (index, channel) in self.channels()?.iter().enumerate() {
            let sink: Arc<dyn Sink> = match &request_log {
                Some(request_log) => {
                    Arc::new(LoggedSink { channel: channel.clone(), request_log: request_log.clone() })
                }
                None => channel.clone(),
            };
            servers.push(Serving {
                channel: channel.clone(),
                sink,
                index,
                dispatcher: dispatcher.clone(),
                arrivals: arrivals.clone(),
                request_log: request_log.clone(),
            });
        }
        Ok(Servers(servers))
    }

    /// Starts the threads that serve requests until the unmount. Each that finds the mount gone calls `ended`.
    ///
    /// # Errors
    /// [`SessionError`] if a thread cannot be started.
    pub fn serve(&mut self, servers: Servers<T>, ended: impl Fn() + Send + Sync + 'static) -> Result<(), SessionError> {
        let threads_max = servers.0[0].request_log.as_ref().map_or_else(threads_for_host, |log| log.threads_max());
        let work = move |member: &Member| servers.0[member.number() % CHANNELS].serve(member, &ended);
        self.crew = Some(Crew::start(threads_max, work).map_err(SessionError::Thread)?);
        Ok(())
    }

    /// Waits until the serving threads have ended, which they do when the mount is gone.
    pub fn join(self) {
        if let Some(crew) = self.crew {
            crew.join();
        }
    }
}

/// Whether the kernel expects a reply to this request.
pub fn is_answered(bytes: &[u8]) -> bool {
    let silent = [abi::op::FORGET, abi::op::BATCH_FORGET, abi::op::INTERRUPT];
    decode::header(bytes).is_some_and(|header| header.unique != 0 && !silent.contains(&header.opcode))
}

impl<T: Transport> Serving<T> {
    /// The loop of a serving thread.
    fn serve(&self, member: &Member, ended: &dyn Fn()) {
        let mut buffer = match &self.request_log {
            Some(request_log) => request_log.room(member.number()),
            None => Box::new(vec![0u8; BUFFER_BYTES]),
        };
        loop {
            let mut parts = buffer.prepare();
            if !member.begin_read() {
                return;
            }
            match self.channel.receive(&mut parts) {
                Ok(Some(length)) => {
                    member.begin_serving();
                    self.serve_in_order(buffer.received(length));
                }
                Ok(None) => break,
                Err(errno) => {
                    tracing::error!(%errno, "cannot read requests from the kernel");
                    break;
                }
            }
        }
        member.stop();
        ended();
    }

    fn serve_in_order(&self, request: Received<'_>) {
        match self.arrivals.as_ref().zip(decode::header(request.bytes)) {
            Some((arrivals, head)) => {
                arrivals.in_order(head.unique, decode::may_be_append(request.bytes), || self.serve_one(request))
            }
            None => self.serve_one(request),
        }
    }

    fn serve_one(&self, request: Received<'_>) {
        let bytes = request.bytes;
        let written = self.dispatcher.serve(request, self.sink.clone());
        if let Some(request_log) = self.request_log.as_ref().filter(|_| is_answered(bytes)) {
            let head = if written.is_some() { &bytes[..WRITE_HEAD_BYTES] } else { bytes };
            request_log.served(self.index, head, written);
        }
    }
}

#[cfg(test)]
mod tests;
