//! The protocol between a worker and its supervisor: short text messages, some with descriptors, over a socket pair.
//! The worker's end is its standard input.
//!
//! ```text
//! supervisor ── "keep NAME…" with the previous worker's descriptors, "begin …" ──▶ worker
//! supervisor ── "failed REASON" when an upgrade has failed; release 0.1.0 never reads it ──▶ worker
//! supervisor ◀── "keep NAME…" with descriptors, "over" or "done" ── worker
//! ```
//! Descriptors are safe once sent, all of one message or none. Queued messages outlive the worker, and the supervisor
//! reads them after it has exited.

use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use std::collections::BTreeMap;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The mount has ended, so the supervisor can drop its descriptors.
const OVER: &str = "over";
/// The same, and the worker exits with 0. Releases up to 0.4.0 take any text for [`OVER`].
pub(super) const DONE: &str = "done";
/// An upgrade has failed, for the reason that follows.
const FAILED: &str = "failed ";
/// Longest text, in bytes.
const TEXT_BYTES_MAX: usize = 256;
/// The most descriptors in one message.
const DESCRIPTORS_MAX: usize = 16;

/// Descriptors by their names.
pub(super) type NamedDescriptors = BTreeMap<String, OwnedFd>;

/// A received message.
#[derive(Debug)]
pub(super) enum Said {
    /// Descriptors to hold.
    Keep(NamedDescriptors),
    /// Any other message.
    Text(String),
}

/// Sends a text, and descriptors with it.
fn send(socket: BorrowedFd<'_>, text: &str, descriptors: &[BorrowedFd<'_>]) -> Result<(), Errno> {
    assert!(text.len() <= TEXT_BYTES_MAX && !text.is_empty(), "{text:?} is empty or too long");
    assert!(descriptors.len() <= DESCRIPTORS_MAX, "{} descriptors", descriptors.len());
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    let text = [IoSlice::new(text.as_bytes())];
    rustix::io::retry_on_intr(|| rustix::net::sendmsg(socket, &text, &mut control, SendFlags::NOSIGNAL)).map(drop)
}

/// Sends descriptors to be held.
pub(super) fn send_kept<'a>(
    socket: BorrowedFd<'_>,
    kept: impl Iterator<Item = (&'a str, BorrowedFd<'a>)>,
) -> Result<(), Errno> {
    let (names, descriptors): (Vec<&str>, Vec<BorrowedFd<'_>>) = kept.unzip();
    if names.is_empty() { Ok(()) } else { send(socket, &format!("keep {}", names.join(" ")), &descriptors) }
}

/// Tells a worker why an upgrade has failed. Never waits: a worker that does not read misses it.
pub(super) fn send_failure(socket: BorrowedFd<'_>, reason: &str) {
    let text = format!("{FAILED}{reason}");
    let text = &text.as_bytes()[..text.len().min(TEXT_BYTES_MAX)];
    let _ = rustix::net::send(socket, text, SendFlags::NOSIGNAL | SendFlags::DONTWAIT);
}

/// Receives the next message. Returns `None` if the peer has closed, or with `DONTWAIT` if none is queued.
pub(super) fn receive(socket: BorrowedFd<'_>, flags: RecvFlags) -> Result<Option<Said>, Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut text = [0; TEXT_BYTES_MAX];
    let received = rustix::io::retry_on_intr(|| {
        let mut text = [IoSliceMut::new(&mut text)];
        rustix::net::recvmsg(socket, &mut text, &mut control, flags | RecvFlags::CMSG_CLOEXEC)
    });
    let length = match received {
        Ok(received) => received.bytes,
        Err(Errno::AGAIN) => 0,
        // The peer closed with unread data. The kernel reports that once, ahead of the queued messages.
        Err(Errno::CONNRESET) => return receive(socket, flags),
        Err(errno) => return Err(errno),
    };
    if length == 0 {
        return Ok(None);
    }
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(more) = message {
            descriptors.extend(more);
        }
    }
    let text = String::from_utf8_lossy(&text[..length]).into_owned();
    Ok(Some(match text.strip_prefix("keep ") {
        Some(names) => Said::Keep(names.split(' ').map(str::to_owned).zip(descriptors).collect()),
        None => Said::Text(text),
    }))
}

/// The supervisor's last start-up message to a new worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Begin {
    /// The supervisor's pid.
    pub supervisor: u32,
    /// The previous worker crashed, possibly because of a request that it resumed.
    pub failed: bool,
    /// The mount must shut down.
    pub ends: bool,
    /// The mount must end now, because the workers that should have flushed it kept failing.
    pub gives_up: bool,
}

impl Begin {
    pub fn say(&self, socket: BorrowedFd<'_>) -> Result<(), Errno> {
        send(socket, &self.text(), &[])
    }

    fn text(&self) -> String {
        let flags = [self.failed, self.ends, self.gives_up].map(u32::from);
        format!("begin {} {} {} {}", self.supervisor, flags[0], flags[1], flags[2])
    }

    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.strip_prefix("begin ")?.split(' ').map(|word| word.parse::<u32>().ok());
        let mut next = || numbers.next().flatten();
        Some(Self { supervisor: next()?, failed: next()? != 0, ends: next()? != 0, gives_up: next()? != 0 })
    }
}

/// A worker's connection to its supervisor.
#[derive(Debug)]
pub struct Keeper {
    socket: OwnedFd,
    held: NamedDescriptors,
    begin: Begin,
}

impl Keeper {
    /// Connects to the supervisor that started this process. From now on, the process is killed if the supervisor
    /// exits.
    ///
    /// # Errors
    /// If no running, compatible supervisor started this process.
    pub fn of_this_process() -> std::io::Result<Self> {
        let socket = std::io::stdin().as_fd().try_clone_to_owned()?;
        let mut held = NamedDescriptors::new();
        let begin = loop {
            match receive(socket.as_fd(), RecvFlags::empty())? {
                Some(Said::Keep(more)) => held.extend(more),
                Some(Said::Text(text)) => {
                    break Begin::parse(&text).ok_or_else(|| {
                        std::io::Error::other("cannot parse the supervisor's message; it may run another release")
                    })?;
                }
                None => return Err(std::io::Error::other("this process was not started by a supervisor")),
            }
        };
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
        let parent = rustix::process::getppid().map(|parent| parent.as_raw_nonzero().get().unsigned_abs());
        if parent != Some(begin.supervisor) {
            return Err(std::io::Error::other("the supervisor has ended"));
        }
        Ok(Self { socket, held, begin })
    }

    /// The supervisor's pid.
    pub fn pid(&self) -> u32 {
        self.begin.supervisor
    }

    /// Whether the previous worker crashed, possibly because of a request that it resumed.
    pub(crate) fn failed(&self) -> bool {
        self.begin.failed
    }

    /// Whether the mount must shut down: an earlier worker was told to, and did not finish.
    pub fn ends(&self) -> bool {
        self.begin.ends
    }

    /// Whether no worker can resume the mount. This process must then only call [`give_up`](crate::give_up).
    pub fn gives_up(&self) -> bool {
        self.begin.gives_up
    }

    /// Waits until the supervisor has sent something. Returns at once if the socket cannot be watched.
    #[allow(deprecated, reason = "the hazard is a descriptor that closes early, and this one is borrowed")]
    pub(crate) async fn until_message(&self) {
        if let Ok(socket) = AsyncFd::with_interest(self.socket.as_fd(), Interest::READABLE) {
            let _ = socket.readable().await;
        }
    }

    /// Why an upgrade has failed, if the supervisor has said so since the last call.
    pub(crate) fn upgrade_failure(&self) -> Option<String> {
        match receive(self.socket.as_fd(), RecvFlags::DONTWAIT) {
            Ok(Some(Said::Text(text))) => text.strip_prefix(FAILED).map(str::to_owned),
            Ok(Some(Said::Keep(_)) | None) | Err(_) => None,
        }
    }

    /// Whether an earlier worker handed over a descriptor under this name.
    pub(crate) fn holds(&self, name: &str) -> bool {
        self.held.contains_key(name)
    }

    /// Duplicates the descriptor that an earlier worker handed over under this name.
    ///
    /// # Errors
    /// If this process is out of descriptors.
    pub(crate) fn get(&self, name: &str) -> std::io::Result<Option<OwnedFd>> {
        self.held.get(name).map(OwnedFd::try_clone).transpose()
    }

    /// Gives the supervisor copies of descriptors to hold for the next worker, all or none.
    ///
    /// # Errors
    /// If the supervisor is gone.
    pub(crate) fn keep<'a>(&self, kept: impl Iterator<Item = (&'a str, BorrowedFd<'a>)>) -> Result<(), Errno> {
        send_kept(self.socket.as_fd(), kept)
    }

    /// Tells the supervisor that the mount has ended, so that it starts no further worker.
    pub(crate) fn over(&self) {
        self.say_last(OVER);
    }

    /// Like [`Self::over`], for a mount that has ended without an error.
    pub(crate) fn done(&self) {
        self.say_last(DONE);
    }

    fn say_last(&self, text: &str) {
        if let Err(errno) = send(self.socket.as_fd(), text, &[]) {
            tracing::debug!(%errno, "the supervisor has already exited");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    #[test]
    fn descriptors_outlive_the_worker_that_sent_them() {
        let flags = rustix::net::SocketFlags::CLOEXEC;
        let kind = rustix::net::SocketType::SEQPACKET;
        let (ours, theirs) =
            rustix::net::socketpair(rustix::net::AddressFamily::UNIX, kind, flags, None).expect("a pair");
        let pipes = [std::io::pipe().expect("a pipe"), std::io::pipe().expect("another")];
        for ((_, writer), word) in pipes.iter().zip([b"x", b"y"]) {
            (&*writer).write_all(word).expect("written");
        }
        let kept = ["first", "second"].into_iter().zip(pipes.iter().map(|(reader, _)| reader.as_fd()));
        send_kept(theirs.as_fd(), kept).expect("sent");
        send(theirs.as_fd(), OVER, &[]).expect("sent");
        send_failure(ours.as_fd(), "never read");
        drop((theirs, pipes));
        let Some(Said::Keep(held)) = receive(ours.as_fd(), RecvFlags::DONTWAIT).expect("received") else {
            panic!("nothing is held");
        };
        for (name, word) in [("first", b"x"), ("second", b"y")] {
            let mut byte = [0];
            std::fs::File::from(held[name].try_clone().expect("a copy")).read_exact(&mut byte).expect("read");
            assert_eq!(&byte, word, "{name}");
        }
        let said = receive(ours.as_fd(), RecvFlags::DONTWAIT).expect("received");
        assert!(matches!(&said, Some(Said::Text(text)) if text == OVER), "{said:?}");
        assert!(receive(ours.as_fd(), RecvFlags::DONTWAIT).expect("the end").is_none());
    }

    #[test]
    fn a_worker_receives_its_start_message() {
        for (failed, ends, gives_up) in [(true, false, false), (false, true, false), (false, true, true)] {
            let begin = Begin { supervisor: 12, failed, ends, gives_up };
            assert_eq!(Begin::parse(&begin.text()), Some(begin));
        }
        assert_eq!(Begin::parse("begin 12 1"), None);
    }
}
