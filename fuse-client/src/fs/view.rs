//! How the volume is mounted. It is known only after the file system is built.

use crate::device::kernel;
use crate::generations::Generations;
use holdfast_types::InodeId;
use rustix::fd::{AsFd, OwnedFd};
use rustix::fs::{AtFlags, Dev, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, OnceLock};

/// How a volume is mounted, as far as the operations depend on it.
#[derive(Clone, Copy, Debug)]
pub struct View {
    /// The directory that the kernel knows as node 1.
    pub root: InodeId,
    /// The mount's device number.
    pub device: Option<Dev>,
    /// Every file is opened as with `O_SYNC`.
    pub synchronous: bool,
    /// Root counts as `nobody`.
    pub root_squash: bool,
}

/// The view, the mount point and the generations. Tests may run without them.
#[derive(Default)]
pub(super) struct MountView {
    view: OnceLock<View>,
    point: OnceLock<PathBuf>,
    generations: OnceLock<Generations>,
    /// The process that holds the stand-ins, or 0.
    stand_in_holder: Arc<AtomicU32>,
}

impl MountView {
    /// Only the first call has an effect.
    pub fn set(&self, view: View, point: &Path) {
        self.view.get_or_init(|| view);
        self.point.get_or_init(|| point.to_path_buf());
    }

    /// Only the first call has an effect.
    pub fn set_generations(&self, generations: Generations) {
        self.generations.get_or_init(|| generations);
    }

    pub fn get(&self) -> View {
        let plain = View { root: InodeId::ROOT, device: None, synchronous: false, root_squash: false };
        self.view.get().copied().unwrap_or(plain)
    }

    pub fn point(&self) -> Option<&Path> {
        self.point.get().map(PathBuf::as_path)
    }

    pub fn stand_in_holder(&self) -> Arc<AtomicU32> {
        self.stand_in_holder.clone()
    }

    pub fn is_stand_in_holder(&self, thread: u32) -> bool {
        crate::stand_ins::is_holder(&self.stand_in_holder, thread)
    }

    /// The inode that the kernel means by a node id.
    pub fn inode_of(&self, node: InodeId) -> InodeId {
        if node == InodeId::ROOT { self.get().root } else { node }
    }

    /// The node id by which the kernel knows an inode.
    pub fn node_of(&self, inode: InodeId) -> InodeId {
        if inode == self.get().root { InodeId::ROOT } else { inode }
    }

    pub fn generation_of(&self, node: InodeId) -> u32 {
        self.generations.get().map_or(0, |generations| generations.of(node))
    }

    /// Opens an inode with `O_PATH` by its handle, which needs `CAP_DAC_READ_SEARCH` and the mount point. Blocks.
    pub fn open_inode(&self, inode: InodeId) -> Result<OwnedFd, Errno> {
        let (point, device) = self.point().zip(self.get().device).ok_or(Errno::NODEV)?;
        let root = rustix::fs::open(point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        inode_on(device, &root).ok_or(Errno::XDEV)?;
        kernel::open_node(root.as_fd(), inode.0, self.generation_of(inode))
    }
}

/// The inode of a directory if it is on this device. Sends no request to any file system.
pub(super) fn inode_on(device: Dev, directory: &OwnedFd) -> Option<InodeId> {
    let flags = AtFlags::STATX_DONT_SYNC | AtFlags::EMPTY_PATH | AtFlags::NO_AUTOMOUNT;
    let found = rustix::fs::statx(directory, "", flags, StatxFlags::INO).ok()?;
    (rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor) == device).then_some(InodeId(found.stx_ino))
}
