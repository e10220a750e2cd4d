//! How a mount's first worker has the supervisor relay its io_uring queues (`device::ring`).
//!
//! They talk over a socket of their own, during the FUSE negotiation:
//! ```text
//! worker ── "keep device memory" ──▶ supervisor creates the rings ── "ok" or a reason ──▶ worker answers INIT
//! worker ── "start" ──▶ supervisor registers them ── "ok" or a reason ──▶ worker
//! ```

use super::keeper::{Keeper, Said, TEXT_BYTES_MAX, receive, send, send_kept};
use crate::device::Channel;
use crate::device::ring::{Relay, Rings, queue_count};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use rustix::process::{Signal, getpid, kill_process};
use std::io;

/// The names of descriptors.
const SOCKET: &str = "relay";
const DEVICE: &str = "device";
const MEMORY: &str = "memory";

const OK: &str = "ok";
const START: &str = "start";

/// Sends the first worker a socket on which it can ask for a relay.
pub(super) fn offer(worker: BorrowedFd<'_>) -> io::Result<()> {
    let (ours, theirs) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    std::thread::Builder::new().name("relay".into()).spawn(move || {
        let text = provide(ours.as_fd()).map_or_else(|error| error.to_string(), |()| OK.to_owned());
        let text: String = text.chars().take(TEXT_BYTES_MAX / size_of::<char>()).collect();
        // The worker may have exited.
        let _ = send(ours.as_fd(), &text, &[]);
    })?;
    Ok(send_kept(worker, [(SOCKET, theirs.as_fd())].into_iter())?)
}

/// The supervisor's part, without its last message.
fn provide(socket: BorrowedFd<'_>) -> io::Result<()> {
    let unexpected = || io::Error::other("the supervisor cannot parse the request");
    let Some(Said::Keep(mut held)) = receive(socket, RecvFlags::empty())? else { return Err(unexpected()) };
    let (device, memory) = held.remove(DEVICE).zip(held.remove(MEMORY)).ok_or_else(unexpected)?;
    // Without a queue the mount cannot go on, but it can still flush.
    let end_mount = || _ = kill_process(getpid(), Signal::TERM);
    let relay = Relay::prepare(Channel::new(device), &Rings::adopt(memory.into())?, end_mount)?;
    send(socket, OK, &[])?;
    match receive(socket, RecvFlags::empty())? {
        Some(Said::Text(text)) if text == START => relay.start(),
        _ => Err(unexpected()),
    }
}

/// Queues that the supervisor is ready to relay.
pub(crate) struct PreparedRings {
    socket: OwnedFd,
    rings: Rings,
}

impl PreparedRings {
    /// Asks the supervisor to create the rings of a mount whose INIT is still unanswered.
    ///
    /// # Errors
    /// The reason why the mount cannot use rings.
    pub fn new(keeper: &Keeper, device: &Channel) -> io::Result<Self> {
        let socket = keeper.get(SOCKET)?.ok_or_else(|| io::Error::other("the supervisor offers no relay"))?;
        let rings = Rings::new(queue_count()?)?;
        send_kept(socket.as_fd(), [(DEVICE, device.descriptor()), (MEMORY, rings.file().as_fd())].into_iter())?;
        outcome(socket.as_fd())?;
        Ok(Self { socket, rings })
    }

    /// Starts the relay, once INIT is answered.
    ///
    /// # Errors
    /// If the kernel refuses the queues. It then keeps using `/dev/fuse`.
    pub fn start(self) -> io::Result<Rings> {
        send(self.socket.as_fd(), START, &[])?;
        outcome(self.socket.as_fd())?;
        Ok(self.rings)
    }
}

fn outcome(socket: BorrowedFd<'_>) -> io::Result<()> {
    match receive(socket, RecvFlags::empty())? {
        Some(Said::Text(text)) if text == OK => Ok(()),
        Some(Said::Text(reason)) => Err(io::Error::other(reason)),
        Some(Said::Keep(_)) | None => Err(io::Error::other("the supervisor did not answer")),
    }
}
