//! Negotiation and the serving threads.

use super::abi::{self, init};
use super::encode::InitAnswer;
use super::protocol::{Answer, Operation, Request};
use super::reply::{Reply, Sink};
use super::transport::Transport;
use super::{Channel, Service, decode, encode};
use bytes::Bytes;
use rustix::io::Errno;
use std::ops::DerefMut;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Largest write and read of one request, in bytes; larger ones cost more memory and gain nothing measurable.
pub const REQUEST_BYTES_MAX: u32 = 1 << 20;
/// Requests that the kernel may have in the background: enough for a stream's read-ahead and some asynchronous direct I/O.
const BACKGROUND_MAX: u16 = 64;
/// Serving threads: two keep two busy applications apart, and an inline answer never waits for another.
pub const THREADS: usize = 2;
/// Room for one request, in bytes: the kernel wants some for the headers beside the largest write.
pub const BUFFER_BYTES: usize = REQUEST_BYTES_MAX as usize + 4096;

/// What we want of the kernel, each for a reason:
/// * several reads and directory operations at once, large requests, attributes with listings;
/// * `AUTO_INVAL_DATA`: a `read` of cached pages re-checks the file once its attributes have expired;
/// * `CACHE_SYMLINKS` is safe: a symlink's target never changes, and inode numbers are never reused;
/// * `HANDLE_KILLPRIV_V2`: we clear set-id bits as Linux does, so the kernel need not ask before each write;
/// * `HAS_SYNCFS`: `sync(2)` waits for us, also on a mount that is not `fuseblk`;
/// * `POSIX_LOCKS`, `FLOCK_LOCKS`: locks exclude other hosts, too;
/// * `POSIX_ACL`: the kernel checks by access control lists; `DONT_MASK` with it, for the mask does not count where a directory has a
///   default list, and `SETXATTR_EXT`, which tells that a change of a list takes the set-group-id bit;
/// * `DIRECT_IO_ALLOW_MMAP`: files opened while another host has the volume bypass the page cache and can be mapped all the same.
///
/// Not wanted: `ATOMIC_O_TRUNC` (with it, `O_RDONLY|O_TRUNC` of a running program truncates it and only then fails with `ETXTBSY`; without
/// it, a truncating open is one more request, and its truncation tells the new mode); the write-back cache, unless asked for (with it, the kernel ignores size changes made elsewhere), `EXPORT_SUPPORT`, `CREATE_SUPP_GROUP` (the
/// kernel clears the set-group-id bit of what is created by itself).
const WANTED: u64 = init::ASYNC_READ
    | init::POSIX_LOCKS
    | init::POSIX_ACL
    | init::DONT_MASK
    | init::SETXATTR_EXT
    | init::FLOCK_LOCKS
    | init::BIG_WRITES
    | init::AUTO_INVAL_DATA
    | init::DO_READDIRPLUS
    | init::READDIRPLUS_AUTO
    | init::ASYNC_DIO
    | init::PARALLEL_DIROPS
    | init::MAX_PAGES
    | init::CACHE_SYMLINKS
    | init::HANDLE_KILLPRIV_V2
    | init::INIT_EXT
    | init::HAS_SYNCFS
    | init::HAS_EXPIRE_ONLY
    | init::DIRECT_IO_ALLOW_MMAP;

/// What both sides agreed upon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Negotiated {
    /// Protocol of the kernel.
    pub minor: u32,
    /// What both do.
    pub flags: u64,
}

impl Negotiated {
    /// Whether both do this.
    pub fn has(&self, flag: u64) -> bool {
        self.flags & flag != 0
    }
}

/// Copies data to where they live as long as they are referred to.
pub type Keep = Arc<dyn Fn(&[u8]) -> Bytes + Send + Sync>;

/// Sees requests come and go, so that another process can serve those that this one leaves without an answer.
pub trait Witness: Send + Sync + 'static {
    /// Room for the requests of a serving thread, of [`BUFFER_BYTES`]. What lies there when this process ends was perhaps not served.
    fn room(&self, thread: usize) -> Box<dyn DerefMut<Target = [u8]> + Send>;
    /// A request was served, and may have been answered; its bytes, but for those of a file that it writes, which are `data`.
    fn served(&self, thread: usize, request: &[u8], data: Option<Bytes>);
    /// A request was answered.
    fn answered(&self, unique: u64);
}

/// A request that an earlier process left without an answer.
#[derive(Clone, Debug)]
pub struct Left {
    /// The thread that had read it.
    pub thread: usize,
    /// Its bytes.
    pub bytes: Vec<u8>,
}

impl Left {
    /// Its number.
    pub fn unique(&self) -> u64 {
        decode::header(&self.bytes).map_or(0, |header| header.unique)
    }
}

/// Answers through the transport that the request came by, and says so.
struct Witnessed<T> {
    channel: Arc<T>,
    witness: Arc<dyn Witness>,
}

impl<T: Transport> Sink for Witnessed<T> {
    fn send(&self, unique: u64, result: Result<Answer, Errno>) {
        Sink::send(&*self.channel, unique, result);
        self.witness.answered(unique);
    }
}

/// What a serving thread works with.
struct Serving<T> {
    channel: Arc<T>,
    sink: Arc<dyn Sink>,
    thread: usize,
    service: Arc<dyn Service>,
    keep: Keep,
    witness: Option<Arc<dyn Witness>>,
    long_xattrs: bool,
}

/// Why serving cannot begin or go on.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The kernel speaks another protocol.
    #[error("kernel speaks FUSE {major}.{minor}; {}.{} or newer is needed (Linux 5.4)", abi::MAJOR, abi::MINOR_LEAST)]
    Protocol {
        /// Its version.
        major: u32,
        /// Its version.
        minor: u32,
    },
    /// The kernel's first request is not INIT, or the mount vanished before it.
    #[error("mount ended before the kernel said hello")]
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
    threads: Vec<JoinHandle<()>>,
    /// One for each thread, once it serves.
    channels: Vec<Arc<T>>,
    negotiated: Negotiated,
}

impl<T: Transport> Session<T> {
    /// Negotiates with the kernel over a freshly mounted transport. Requests wait until [`Session::serve`]. `write_back`: it may keep what
    /// is written.
    ///
    /// # Errors
    /// [`SessionError`] when there is no agreement.
    pub fn negotiate(channel: T, write_back: bool) -> Result<Self, SessionError> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let length = channel.receive(&mut buffer)?.ok_or(SessionError::NoInit)?;
        let bytes = &buffer[..length];
        let header =
            decode::header(bytes).filter(|header| header.opcode == abi::op::INIT).ok_or(SessionError::NoInit)?;
        let asked = decode::init(bytes).ok_or(SessionError::NoInit)?;
        if asked.major != abi::MAJOR || asked.minor < abi::MINOR_LEAST {
            let _ = channel.send_message(header.unique, -Errno::PROTO.raw_os_error(), &[], &[]);
            return Err(SessionError::Protocol { major: asked.major, minor: asked.minor });
        }
        let wanted = if write_back { WANTED | init::WRITEBACK_CACHE } else { WANTED };
        let negotiated = Negotiated { minor: asked.minor, flags: asked.offered & wanted };
        let answer = InitAnswer {
            flags: negotiated.flags,
            readahead: asked.readahead.max(REQUEST_BYTES_MAX),
            write: REQUEST_BYTES_MAX,
            background: BACKGROUND_MAX,
        };
        channel.send_message(header.unique, 0, &encode::init(&answer), &[])?;
        tracing::debug!(
            minor = asked.minor,
            flags = format_args!("{:#x}", negotiated.flags),
            "negotiated with the kernel"
        );
        Ok(Self { threads: Vec::new(), channels: vec![Arc::new(channel)], negotiated })
    }

    /// Goes on with what an earlier process had negotiated, over its channels, of which there is at least one.
    pub fn resume(channels: Vec<T>, negotiated: Negotiated) -> Self {
        assert!(!channels.is_empty(), "a mount has a channel");
        Self { threads: Vec::new(), channels: channels.into_iter().map(Arc::new).collect(), negotiated }
    }

    /// Makes the channels of all threads, in their order.
    ///
    /// # Errors
    /// When the device does not allow it.
    pub fn channels(&mut self) -> Result<&[Arc<T>], SessionError> {
        while self.channels.len() < THREADS {
            self.channels.push(Arc::new(self.channels[0].duplicate()?));
        }
        Ok(&self.channels)
    }

    /// What was agreed.
    pub fn negotiated(&self) -> Negotiated {
        self.negotiated
    }

    /// The first way to the kernel, for notifications.
    pub fn channel(&self) -> Arc<T> {
        self.channels[0].clone()
    }

    /// Starts the threads that serve requests until the mount is gone. `keep` copies a write's data to where they outlive the request.
    /// `ended` is called once by each thread when it ends.
    ///
    /// # Errors
    /// [`SessionError`] when a thread cannot be started.
    pub fn serve(
        &mut self,
        service: Arc<dyn Service>,
        keep: Keep,
        ended: impl Fn() + Clone + Send + 'static,
    ) -> Result<(), SessionError> {
        self.serve_all(service, keep, None, (Vec::new(), || {}), ended)
    }

    /// As [`Self::serve`], before a witness; first of all what an earlier process has left, after which `begun` is called.
    ///
    /// # Errors
    /// [`SessionError`] when a thread cannot be started.
    pub fn serve_all(
        &mut self,
        service: Arc<dyn Service>,
        keep: Keep,
        witness: Option<Arc<dyn Witness>>,
        (left, begun): (Vec<Left>, impl FnOnce()),
        ended: impl Fn() + Clone + Send + 'static,
    ) -> Result<(), SessionError> {
        let long_xattrs = self.negotiated.has(init::SETXATTR_EXT);
        let serving = |(thread, channel): (usize, &Arc<T>)| Serving {
            channel: channel.clone(),
            sink: match &witness {
                Some(witness) => Arc::new(Witnessed { channel: channel.clone(), witness: witness.clone() }),
                None => channel.clone(),
            },
            thread,
            service: service.clone(),
            keep: keep.clone(),
            witness: witness.clone(),
            long_xattrs,
        };
        let all: Vec<Serving<T>> = self.channels()?.iter().enumerate().map(serving).collect();
        for left in left {
            all[left.thread % THREADS].serve_one(&left.bytes);
        }
        begun();
        for serving in all {
            let ended = ended.clone();
            let thread = std::thread::Builder::new()
                .name(format!("fuse-{}", serving.thread))
                .spawn(move || {
                    serving.serve();
                    ended();
                })
                .map_err(SessionError::Thread)?;
            self.threads.push(thread);
        }
        Ok(())
    }

    /// Waits until the serving threads have ended, which they do when the mount is gone.
    pub fn join(self) {
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a serving thread panicked");
            }
        }
    }
}

/// Whether the kernel still waits for the answer to a request that came by this transport. If it was interrupted the kernel says so again.
///
/// An answer to the *interruption* of a request tells without touching the request itself; `EAGAIN` asks for the interruption once more.
pub fn is_left<T: Transport>(channel: &T, unique: u64) -> bool {
    const INTERRUPTION: u64 = 1;
    let asked = channel.send_message(unique | INTERRUPTION, -Errno::AGAIN.raw_os_error(), &[], &[]);
    // EINVAL: it is there, and was not interrupted.
    matches!(asked, Ok(()) | Err(Errno::INVAL))
}

/// Whether a request is one that the kernel waits for an answer to.
pub fn is_answered(bytes: &[u8]) -> bool {
    let silent = [abi::op::FORGET, abi::op::BATCH_FORGET, abi::op::INTERRUPT];
    decode::header(bytes).is_some_and(|header| header.unique != 0 && !silent.contains(&header.opcode))
}

impl<T: Transport> Serving<T> {
    /// One serving thread.
    fn serve(&self) {
        let mut buffer = match &self.witness {
            Some(witness) => witness.room(self.thread),
            None => Box::new(vec![0; BUFFER_BYTES]),
        };
        loop {
            // What was there is served: nobody is to take it for a request that was not.
            buffer[..abi::IN_HEADER_BYTES].fill(0);
            match self.channel.receive(&mut buffer[..]) {
                Ok(Some(length)) => self.serve_one(&buffer[..length]),
                Ok(None) => return,
                Err(errno) => {
                    tracing::error!(%errno, "cannot read requests from the kernel");
                    return;
                }
            }
        }
    }

    fn serve_one(&self, bytes: &[u8]) {
        let Some(header) = decode::header(bytes) else {
            return tracing::error!(length = bytes.len(), "request without a header");
        };
        let mut written = None;
        let reply = Reply::new(header.unique, header.caller.pid, self.sink.clone());
        let serve = || {
            let mut payload = |data: &[u8]| {
                let kept = (self.keep)(data);
                written = Some(kept.clone());
                kept
            };
            match decode::request(bytes, self.long_xattrs, &mut payload) {
                Err(malformed) => {
                    tracing::error!(%malformed, "malformed request");
                    reply.error(Errno::IO);
                }
                Ok(Request { operation: Operation::Unknown(opcode), .. }) => {
                    tracing::debug!(opcode, "operation not offered");
                    reply.error(Errno::NOSYS);
                }
                Ok(request) => self.service.serve(request, reply),
            }
        };
        // A panic drops the reply, which answers EIO. The service is shared by threads and guards its state with locks; one that was
        // poisoned by the panic is entered all the same (see `sync`), for its data are counters and tables, valid at every step.
        if catch_unwind(AssertUnwindSafe(serve)).is_err() {
            tracing::error!(unique = header.unique, opcode = header.opcode, "a request panicked and was answered EIO");
        }
        if let Some(witness) = self.witness.as_ref().filter(|_| is_answered(bytes)) {
            let rest = written.as_ref().map_or(0, Bytes::len);
            witness.served(self.thread, &bytes[..bytes.len() - rest], written);
        }
    }
}

#[cfg(test)]
mod tests;
