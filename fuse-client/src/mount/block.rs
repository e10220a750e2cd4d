//! Mounting as `fuseblk`, for which the kernel waits at `umount` (`DESTROY`) and, since Linux 6.18, at `sync`
//! (`SYNCFS`).
//!
//! That type needs a block device, on which nothing is stored: a loop device. It is empty unless the kernel needs a
//! tripwire (see `tripwire`).
//!
//! Invariants:
//! * The loop device has autoclear from the moment it is bound, so it never outlives its mount.
//! * The mount's source is `holdfast:VOLUME`, as for a plain mount: the kernel shows the path that it was given, and we
//!   give it a device node of that name. `mount -a` and the plugins find a volume by it, and systemd does not tie the
//!   mount to a device unit.
//! * Every process that holds `/dev/fuse` open also holds [`namespace`].

use crate::device::kernel;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Dev, FileType, MemfdFlags, Mode, OFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags};
use std::ffi::CStr;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

const CONTROL: &str = "/dev/loop-control";
/// The most races for a free loop device that this process may lose. Each race has a winner, so reaching the limit
/// takes this many processes racing at once.
const RACES_MAX: usize = 256;

/// Why a mount is not `fuseblk`.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step}: {source}")]
pub(super) struct Unavailable {
    step: &'static str,
    source: io::Error,
}

fn cannot<E: Into<io::Error>>(step: &'static str) -> impl Fn(E) -> Unavailable {
    move |error| Unavailable { step, source: error.into() }
}

/// A new empty loop device. Its node is called `name`.
pub(super) fn empty(name: &str) -> Result<Node, Unavailable> {
    let backing = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC).map_err(cannot("create a memory file"))?;
    bind(name, backing.as_fd())
}

/// A new loop device for a file.
pub(super) fn bind(name: &str, backing: BorrowedFd<'_>) -> Result<Node, Unavailable> {
    let control = std::fs::File::open(CONTROL).map_err(cannot("open /dev/loop-control"))?;
    let mut races = 0;
    loop {
        let node = free_device(control.as_fd(), name).map_err(cannot("open a loop device"))?;
        match kernel::bind_loop_device(node.device.as_fd(), backing) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && races < RACES_MAX => races += 1,
            bound => return bound.map(|()| node).map_err(cannot("bind a loop device")),
        }
    }
}

/// Mounts over a device whose node is called `source`.
pub(super) fn mount(
    source: &str,
    node: &Node,
    point: &Path,
    flags: MountFlags,
    data: &CStr,
) -> Result<(), Unavailable> {
    namespace().map_err(cannot("open the mount namespace"))?;
    let mount = || Ok(rustix::mount::mount(source, point, holdfast_mounts::BLOCK_TYPE, flags, data)?);
    kernel::in_directory(node.directory.as_fd(), mount).flatten().map_err(cannot("mount as fuseblk"))
}

/// This process's mount namespace, held open until it exits.
///
/// When the last process of a namespace exits, the kernel unmounts before it closes that process's files. If they
/// include `/dev/fuse`, the process waits for its own reply to `DESTROY` and can never be killed. This descriptor
/// defers the unmount until the files are closed.
pub(crate) fn namespace() -> io::Result<BorrowedFd<'static>> {
    static HELD: OnceLock<OwnedFd> = OnceLock::new();
    if let Some(held) = HELD.get() {
        return Ok(held.as_fd());
    }
    let opened = std::fs::File::open("/proc/thread-self/ns/mnt")?;
    Ok(HELD.get_or_init(|| opened.into()).as_fd())
}

/// Opens the block device `MAJOR:MINOR`.
pub(super) fn open(number: &str) -> io::Result<OwnedFd> {
    Ok(Node::new("device", number)?.device)
}

fn free_device(control: BorrowedFd<'_>, name: &str) -> io::Result<Node> {
    let index = kernel::free_loop_device(control)?;
    Node::new(name, &std::fs::read_to_string(format!("/sys/block/loop{index}/dev"))?)
}

/// An open block device, with a node in a tmpfs that is mounted nowhere. A container's `/dev` lacks devices that are
/// newer than the container.
pub(super) struct Node {
    directory: OwnedFd,
    pub device: OwnedFd,
    /// `MAJOR:MINOR`.
    pub number: String,
}

impl Node {
    pub fn new(name: &str, number: &str) -> io::Result<Self> {
        let numbers =
            device_number(number).ok_or_else(|| io::Error::other(format!("{number:?} is not a device number")))?;
        let tmpfs = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_create(&tmpfs)?;
        let directory = rustix::mount::fsmount(&tmpfs, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        rustix::fs::mknodat(&directory, name, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, numbers)?;
        let device = rustix::fs::openat(&directory, name, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { directory, device, number: number.trim().to_owned() })
    }
}

/// Parses `MAJOR:MINOR`.
pub(crate) fn device_number(number: &str) -> Option<Dev> {
    let (major, minor) = number.trim().split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}
