//! The thread that makes the system calls of echoes, and nothing else.
//!
//! It waits for this process's own replies, so it has none of the process's descriptors (see
//! [`kernel::without_descriptors`]). It can therefore neither log nor call the client.
//!
//! Invariant: it calls only into a file system that has proved to be its own stage, and never crosses a mount point.

use super::anchor::{Anchor, Route, path_of};
use super::stage::IDLE;
use crate::device::kernel;
use holdfast_client::echo::Touch;
use holdfast_types::InodeId;
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, Timespec, Timestamps};
use rustix::io::{Errno, Result};
use std::collections::HashMap;
use std::sync::mpsc;

/// Removing it raises `ATTRIB`. The kernel checks no permission in this namespace, whatever the inode's type.
const ATTRIBUTE: &str = "system.holdfast.echo";

type Job = Box<dyn FnOnce(&mut Directories) + Send>;

/// The handle of the thread, which ends when this is dropped.
pub(super) struct Performer {
    jobs: mpsc::Sender<Job>,
}

impl Performer {
    /// Starts the thread. Returns its id too.
    pub fn start() -> std::io::Result<(Self, u32)> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let work = move || {
            let mut directories = Directories::default();
            for job in queue {
                job(&mut directories);
            }
        };
        std::thread::Builder::new().name("echo".into()).spawn(move || kernel::without_descriptors(work))?;
        let performer = Self { jobs };
        let thread = performer.run(|_| Ok(kernel::this_thread()))?;
        Ok((performer, thread))
    }

    /// Runs a job on the thread, and waits for it. The job must return no descriptor.
    pub fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Directories) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, result) = mpsc::sync_channel(1);
        self.jobs.send(Box::new(move |directories| drop(sender.send(job(directories))))).map_err(|_| Errno::SRCH)?;
        result.recv().map_err(|_| Errno::SRCH)?
    }
}

/// The directories that the performer has open.
#[derive(Default)]
pub(super) struct Directories(HashMap<InodeId, OwnedFd>);

impl Directories {
    pub fn get(&self, directory: InodeId) -> Result<&OwnedFd> {
        self.0.get(&directory).ok_or(Errno::BADF)
    }

    /// Opens the mounted directory.
    pub fn enter(&mut self, anchor: &Anchor, route: Route, root: InodeId) -> Result<()> {
        let opened = anchor.open(route)?;
        // The kernel calls the root 1 until it has its attributes.
        if ![root, InodeId::ROOT].contains(&status(&opened)?.0) {
            return Err(Errno::XDEV);
        }
        await_lock(&opened)?;
        self.0.insert(root, opened);
        Ok(())
    }

    /// Opens a directory by its name in an open one.
    pub fn descend(&mut self, parent: InodeId, name: &[u8], directory: InodeId) -> Result<()> {
        let opened = open(self.get(parent)?, name)?;
        if status(&opened)? != (directory, FileType::Directory) {
            return Err(Errno::INTR);
        }
        self.0.insert(directory, opened);
        Ok(())
    }

    pub fn retain(&mut self, is_kept: impl Fn(InodeId) -> bool) {
        self.0.retain(|directory, _| is_kept(*directory));
    }
}

/// Waits for the calls that hold a directory's lock, and checks that the stage answers. Raises no event.
pub(super) fn await_lock(directory: &OwnedFd) -> Result<()> {
    match rustix::fs::removexattr(path_of(directory), ATTRIBUTE) {
        Err(IDLE) => Ok(()),
        result => Err(result.err().unwrap_or(Errno::XDEV)),
    }
}

/// Finds a name, without following a link or a mount.
pub(super) fn open(directory: &OwnedFd, name: &[u8]) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV | ResolveFlags::BENEATH)
}

/// Raises an event that changes no name.
pub(super) fn touch(inode: &OwnedFd, touch: Touch) -> Result<()> {
    let path = path_of(inode);
    match touch {
        Touch::Attrib => rustix::fs::removexattr(path, ATTRIBUTE),
        // Opening a pipe or a device would have effects.
        _ if status(inode)?.1 != FileType::RegularFile => Err(Errno::INVAL),
        // Setting only the modification time counts as a write.
        Touch::Modify => {
            let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
            let times = Timestamps {
                last_access: time(rustix::fs::UTIME_OMIT),
                last_modification: time(rustix::fs::UTIME_NOW),
            };
            rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())
        }
        Touch::Close => {
            rustix::fs::open(path, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).map(drop)
        }
    }
}

/// The links that the kernel believes an inode to have. Sends no request.
pub(super) fn links(inode: &OwnedFd) -> Result<u32> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH;
    Ok(rustix::fs::statx(inode, "", flags, StatxFlags::NLINK)?.stx_nlink)
}

/// The number and type of an inode. Sends no request.
pub(super) fn status(inode: &OwnedFd) -> Result<(InodeId, FileType)> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH;
    let found = rustix::fs::statx(inode, "", flags, StatxFlags::INO | StatxFlags::TYPE)?;
    Ok((InodeId(found.stx_ino), FileType::from_raw_mode(found.stx_mode.into())))
}
