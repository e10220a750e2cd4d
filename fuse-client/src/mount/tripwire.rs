//! Makes `sync` and `syncfs` wait for a `fuseblk` mount on a kernel that sends no `SYNCFS`.
//!
//! Both calls also write back the mount's block device. The *tripwire* is a [companion](crate::companion) that keeps
//! the one block of that device dirty, and serves the loop device's file through a FUSE mount of its own, which is
//! attached nowhere. It answers the write of that block once the worker has flushed.
//!
//! Invariants:
//! * The block is dirty again before a flush begins. So a sync either finds it dirty and causes a later flush, or has
//!   begun before the flush that it waits for.
//! * No signal ends the kernel's wait, so a write fails after [`WRITE_WAIT`], whatever the worker does.
//! * The thread that has the loop device open shares no descriptors. Closing the device may wait for this process's
//!   own FUSE connection, which must be able to end meanwhile.

use super::block;
use crate::attrs::deleted_file;
use crate::companion::Link;
use crate::device::{Answer, Caching, Channel, OpenHints, Operation, Reply, Request, Service, Session, kernel};
use bytes::Bytes;
use holdfast_types::{InodeId, Timestamp};
use holdfast_wire::namespace::Attributes;
use rustix::fd::{AsFd, AsRawFd, OwnedFd};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

/// The subcommand that calls [`tripwire`].
pub const TRIPWIRE_SUBCOMMAND: &str = "tripwire";

/// The first kernel that sends `SYNCFS` to a `fuseblk` mount.
const SYNCFS_SINCE: (u32, u32) = (6, 18);
const BLOCK_BYTES: usize = 4096;
/// How often a request for a flush is repeated, because a worker may have died with it.
const REPEAT: Duration = Duration::from_millis(500);
/// How long a write waits for its flush: as long as `umount` does.
const WRITE_WAIT: Duration = Duration::from_mins(1);
/// How long a write waits after the one before it has timed out. One sync writes the block twice.
const OVERDUE_WAIT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
enum ToWorker {
    /// The number of the loop device, or why there is none.
    Device(Result<String, String>),
    Armed,
    Flush(u64),
}

#[derive(Serialize, Deserialize)]
enum ToTripwire {
    /// The volume is mounted on the device.
    Arm,
    Flushed {
        number: u64,
        is_durable: bool,
    },
    /// The mount is ending, and flushes by itself.
    Disarm,
}

/// The worker's end of the tripwire.
#[derive(Debug)]
pub(crate) struct Tripwire(Link);

impl Tripwire {
    /// Whether this kernel needs one. The negotiation would tell, but it follows the choice of the device.
    pub(super) fn is_needed() -> bool {
        std::fs::read_to_string("/proc/sys/kernel/osrelease").map_or(true, |release| lacks_syncfs(&release))
    }

    /// Starts it. Returns the number of its loop device too.
    pub(super) fn start() -> io::Result<(Self, String)> {
        let (link, _) = Link::start(TRIPWIRE_SUBCOMMAND)?;
        let first = link.messages().next();
        match first {
            Some(ToWorker::Device(device)) => Ok((Self(link), device.map_err(io::Error::other)?)),
            _ => Err(io::Error::other("its process has ended")),
        }
    }

    /// Call this after mounting, which empties the device's cache. Returns whether the block is dirty.
    pub(super) fn arm(&self) -> bool {
        self.0.send(&ToTripwire::Arm).is_ok() && matches!(self.0.messages().next(), Some(ToWorker::Armed))
    }

    pub fn inherited(socket: OwnedFd) -> Self {
        Self(Link::inherited(socket))
    }

    pub fn socket(&self) -> &OwnedFd {
        self.0.socket()
    }

    /// The numbers of the flushes that syncs wait for, until the tripwire's process has ended. Blocks for each.
    pub fn flushes(&self) -> impl Iterator<Item = u64> + '_ {
        let mut newest = 0;
        self.0.messages().filter_map(move |message| match message {
            ToWorker::Flush(number) if number > newest => {
                newest = number;
                Some(number)
            }
            _ => None,
        })
    }

    pub fn flushed(&self, number: u64, is_durable: bool) {
        // `flushes` shows that the process has ended.
        let _ = self.0.try_send(&ToTripwire::Flushed { number, is_durable });
    }

    /// Lets the kernel write the block without a flush, and ends the process.
    pub fn disarm(&self) {
        let _ = self.0.try_send(&ToTripwire::Disarm);
    }
}

fn lacks_syncfs(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse::<u32>().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).is_none_or(|version| version < SYNCFS_SINCE)
}

// ---- the tripwire's process ----

enum Input {
    /// The kernel writes the block.
    Written(Reply),
    Worker(ToTripwire),
    /// The mount's processes or the device's thread have ended.
    Ended,
}

/// The tripwire's program. Standard input is its socket.
///
/// # Errors
/// If it cannot make a loop device.
pub fn tripwire() -> io::Result<()> {
    let link = Arc::new(Link::of_this_process()?);
    let (inputs, queue) = mpsc::channel();
    let started = start_device(&inputs);
    let number = started.as_ref().map(|(number, _)| number.clone()).map_err(ToString::to_string);
    link.send(&ToWorker::Device(number))?;
    let (_, device) = started?;
    let reader = link.clone();
    std::thread::Builder::new().spawn(move || {
        reader.messages().for_each(|message| drop(inputs.send(Input::Worker(message))));
        drop(inputs.send(Input::Ended));
    })?;
    hold_writes(&link, &queue, device);
    Ok(())
}

/// Answers each write of the block with the result of a flush.
fn hold_writes(link: &Link, queue: &Receiver<Input>, device: Device) {
    let mut number = 0;
    let mut held: Option<(Reply, Instant)> = None;
    let mut patience = WRITE_WAIT;
    loop {
        let input = if held.is_some() { queue.recv_timeout(REPEAT) } else { queue.recv().map_err(Into::into) };
        match input {
            Ok(Input::Worker(ToTripwire::Arm)) => {
                device.dirty();
                let _ = link.send(&ToWorker::Armed);
            }
            Ok(Input::Written(reply)) => {
                device.dirty();
                number += 1;
                held = Some((reply, Instant::now() + patience));
            }
            Ok(Input::Worker(ToTripwire::Flushed { number: flushed, is_durable })) => {
                patience = WRITE_WAIT;
                if let Some((reply, _)) = held.take_if(|_| flushed == number) {
                    answer_write(reply, is_durable);
                }
            }
            Ok(Input::Worker(ToTripwire::Disarm)) => break,
            // The block stays dirty, so the next sync of the dead mount fails.
            Ok(Input::Ended) | Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Some((reply, _)) = held.take_if(|(_, deadline)| Instant::now() >= *deadline) {
            patience = OVERDUE_WAIT;
            answer_write(reply, false);
        } else if held.is_some() {
            let _ = link.try_send(&ToWorker::Flush(number));
        }
    }
    if let Some((reply, _)) = held {
        answer_write(reply, false);
    }
    // Its thread now cleans the block.
    drop(device);
    while let Ok(input) = queue.recv() {
        match input {
            Input::Written(reply) => answer_write(reply, true),
            Input::Worker(_) => {}
            Input::Ended => return,
        }
    }
}

fn answer_write(reply: Reply, is_durable: bool) {
    reply.finish(if is_durable { Ok(Answer::Written(BLOCK_BYTES as u32)) } else { Err(Errno::IO) });
}

/// The thread that has the loop device open. It takes the channels on which it confirms.
struct Device(Sender<Sender<()>>);

impl Device {
    fn dirty(&self) {
        let (done, finished) = mpsc::channel();
        drop(self.0.send(done));
        // The kernel throttles a writer only after the block is dirty, and may wait for the write that is held.
        let _ = finished.recv_timeout(OVERDUE_WAIT);
    }
}

/// Serves the file, and binds a loop device to it. Returns the device's number too.
fn start_device(inputs: &Sender<Input>) -> io::Result<(String, Device)> {
    block::namespace()?;
    let file = serve_file(inputs.clone())?;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let (bound, number) = mpsc::channel();
    let (requests, queue) = mpsc::channel::<Sender<()>>();
    let keep_dirty = move || -> io::Result<()> {
        let bind = |file: File| block::bind(TRIPWIRE_SUBCOMMAND, file.as_fd()).map_err(io::Error::other);
        let node = match File::options().read(true).write(true).open(path).and_then(bind) {
            Ok(node) => node,
            Err(error) => return bound.send(Err(error)).map_err(io::Error::other),
        };
        drop(bound.send(Ok(node.number.clone())));
        for done in queue {
            rustix::io::pwrite(&node.device, &[0; BLOCK_BYTES], 0)?;
            drop(done);
        }
        Ok(rustix::fs::fdatasync(&node.device)?)
    };
    let inputs = inputs.clone();
    std::thread::Builder::new().spawn(move || {
        drop(kernel::without_descriptors(keep_dirty));
        drop(inputs.send(Input::Ended));
    })?;
    Ok((number.recv().map_err(io::Error::other)??, Device(requests)))
}

/// Mounts a file system whose root is the file. Returns its mount.
fn serve_file(inputs: Sender<Input>) -> io::Result<OwnedFd> {
    let channel = Channel::open()?;
    let context = rustix::mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let descriptor = channel.descriptor().as_raw_fd().to_string();
    for (name, value) in [("fd", descriptor.as_str()), ("rootmode", "100000"), ("user_id", "0"), ("group_id", "0")] {
        rustix::mount::fsconfig_set_string(&context, name, value)?;
    }
    for name in ["default_permissions", "allow_other"] {
        rustix::mount::fsconfig_set_flag(&context, name)?;
    }
    rustix::mount::fsconfig_create(&context)?;
    let mount = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let served = Session::negotiate(channel, Caching::Exclusive).and_then(|mut session| {
        let servers = session.servers(Arc::new(BackingFile(inputs)), Arc::new(Bytes::copy_from_slice), None)?;
        session.serve(servers, || {})
    });
    served.map_err(io::Error::other)?;
    Ok(mount)
}

/// One block of zeros.
struct BackingFile(Sender<Input>);

impl Service for BackingFile {
    fn serve(&self, request: Request<'_>, reply: Reply) {
        match request.operation {
            Operation::GetAttributes { .. } => {
                let empty = deleted_file(InodeId::ROOT, Timestamp::default());
                let file = Attributes { mode: 0o600, links: 1, size: BLOCK_BYTES as u64, ..empty };
                reply.finish(Ok(Answer::Attributes(file, Duration::ZERO)));
            }
            // A read must not wait for the page of a write that is held.
            Operation::Open { .. } => {
                reply.finish(Ok(Answer::Opened(0, OpenHints { direct: true, ..OpenHints::default() })));
            }
            Operation::Read { size, .. } => reply.finish(Ok(Answer::Data(vec![vec![0; size as usize].into()]))),
            Operation::Write { .. } => drop(self.0.send(Input::Written(reply))),
            Operation::Forget { .. } | Operation::BatchForget(_) | Operation::Interrupt { .. } => reply.unneeded(),
            Operation::Release { .. } => reply.done(),
            _ => reply.error(Errno::NOSYS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_before_6_18_and_unknown_ones_need_it() {
        let releases = ["5.10.0-37-amd64\n", "6.1.0-61", "6.17", "6.18.0-rc1", "7.3\n", "linux"];
        assert_eq!(releases.map(lacks_syncfs), [true, true, true, false, false, true]);
    }
}
