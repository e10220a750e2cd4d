//! A *companion*: a process that does for a mount what must not end with a worker. It runs until the worker and the
//! supervisor have both closed their end of its socket.
//!
//! Invariant: a companion outlives upgrades, so its messages never change once they are released.

use crate::device::kernel;
use holdfast_wire::codec;
use rustix::fd::{AsFd, OwnedFd};
use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// The longest message has a path, which may be several times `PATH_MAX`.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// One end of the socket between a worker and a companion.
#[derive(Debug)]
pub(crate) struct Link(OwnedFd);

impl Link {
    /// Starts a companion that runs a subcommand of this program. Returns its process id too.
    pub fn start(subcommand: &str) -> io::Result<(Self, u32)> {
        let (ours, theirs) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("holdfast").arg(subcommand).current_dir("/").process_group(0);
        let mut child = command.stdin(theirs).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let process = child.id();
        crate::pool::run(move || drop(child.wait()));
        Ok((Self(ours), process))
    }

    /// The end that the supervisor has held for this worker.
    pub fn inherited(socket: OwnedFd) -> Self {
        Self(socket)
    }

    /// The end of the companion that this process is. A mount goes on serving for a while after a signal has told all
    /// its processes to stop, so the companion ignores those signals from now on.
    pub fn of_this_process() -> io::Result<Self> {
        kernel::ignore_stop_signals();
        Ok(Self(io::stdin().as_fd().try_clone_to_owned()?))
    }

    pub fn socket(&self) -> &OwnedFd {
        &self.0
    }

    /// Sends a message. Blocks while the other end has a backlog.
    pub fn send(&self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, SendFlags::empty())
    }

    /// Like [`Self::send`], but fails instead of blocking.
    pub fn try_send(&self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, SendFlags::DONTWAIT)
    }

    fn send_with(&self, message: &impl Serialize, flags: SendFlags) -> io::Result<()> {
        let bytes = codec::encode(message);
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        retry_on_intr(|| rustix::net::send(&self.0, &bytes, flags | SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// The messages until the other end is closed. Blocks for each.
    pub fn messages<T: DeserializeOwned>(&self) -> impl Iterator<Item = T> + '_ {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        std::iter::from_fn(move || {
            let (length, _) = retry_on_intr(|| rustix::net::recv(&self.0, &mut buffer[..], RecvFlags::empty())).ok()?;
            codec::decode(&buffer[..length]).ok()
        })
    }
}
