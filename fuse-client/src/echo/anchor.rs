//! Opens the root of the mount's own file system for the performer.
//!
//! The mount point may be covered or detached while containers use bind mounts, and a descriptor there would make
//! `umount` fail. So the performer prefers a mount of its own that is attached nowhere.

use crate::mount::{Mount, device_number};
use rustix::fd::{AsRawFd, OwnedFd, RawFd};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::{Errno, Result};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, OpenTreeFlags};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags};

/// A way to the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// A new mount of the file system. It needs `CAP_SYS_ADMIN`, and Linux 5.15. An older kernel may refuse it even
    /// for `fuseblk`, and the performer then takes the next route.
    Fresh,
    /// A clone of the mount at the mount point. It needs `CAP_SYS_ADMIN`.
    Clone,
    /// The mount point itself.
    Direct,
}

/// The mount, and the number of its `/dev/fuse` descriptor in the worker's other threads.
#[derive(Clone)]
pub(crate) struct Anchor {
    pub mount: Mount,
    pub channel: RawFd,
}

impl Anchor {
    /// Sends no request to any file system that is mounted on the mount point.
    pub fn open(&self, route: Route) -> Result<OwnedFd> {
        self.open_for(std::process::id(), route)
    }

    /// Like [`Self::open`], in another process than the worker.
    pub fn open_for(&self, worker: u32, route: Route) -> Result<OwnedFd> {
        let point = self.mount.point();
        let root = match route {
            Route::Fresh => self.mount_again(worker)?,
            Route::Clone => {
                let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
                rustix::mount::open_tree(CWD, point, flags | OpenTreeFlags::AT_NO_AUTOMOUNT)?
            }
            Route::Direct => rustix::fs::open(point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?,
        };
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH;
        let found = rustix::fs::statx(&root, "", flags, StatxFlags::empty())?;
        let device = rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor);
        if self.mount.device().and_then(device_number) == Some(device) { Ok(root) } else { Err(Errno::XDEV) }
    }

    /// The kernel finds the existing file system by its block device, or else by its connection.
    fn mount_again(&self, worker: u32) -> Result<OwnedFd> {
        let (kind, option, source) = if self.mount.block_device().is_some() {
            ("fuseblk", "source", self.mount.open_block_device().ok_or(Errno::NODEV)?)
        } else {
            let worker = Pid::from_raw(worker.cast_signed()).ok_or(Errno::SRCH)?;
            let worker = rustix::process::pidfd_open(worker, PidfdFlags::empty())?;
            ("fuse", "fd", rustix::process::pidfd_getfd(worker, self.channel, PidfdGetfdFlags::empty())?)
        };
        let value = if option == "fd" { source.as_raw_fd().to_string() } else { path_of(&source) };
        let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_set_string(&context, option, value)?;
        rustix::mount::fsconfig_create(&context)?;
        rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
    }
}

/// A path that leads to what this thread has open, without a lookup in its file system.
pub(crate) fn path_of(descriptor: &OwnedFd) -> String {
    format!("/proc/thread-self/fd/{}", descriptor.as_raw_fd())
}
