//! One `/dev/fuse` descriptor, which receives requests and sends replies.

use super::transport::Transport;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::io::{IoSlice, IoSliceMut};

/// A descriptor that is, or can be, connected to a mount.
#[derive(Debug)]
pub struct Channel(OwnedFd);

impl Channel {
    /// Wraps a descriptor that is already mounted.
    pub fn new(descriptor: OwnedFd) -> Self {
        Self(descriptor)
    }

    /// Opens the device without connecting it to a mount.
    ///
    /// # Errors
    /// Those of `open(2)`: the module is not loaded, or permission is denied.
    pub fn open() -> Result<Self, Errno> {
        rustix::fs::open("/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map(Self)
    }

    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Whether a `/dev/fuse` descriptor has lost its connection through an unmount or an abort.
pub fn is_cut_off(descriptor: BorrowedFd<'_>) -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    let mut asked = [PollFd::from_borrowed_fd(descriptor, PollFlags::IN)];
    let answered = rustix::io::retry_on_intr(|| rustix::event::poll(&mut asked, Some(&now)));
    answered.is_ok() && asked[0].revents().contains(PollFlags::ERR)
}

impl Transport for Channel {
    fn receive(&self, buffer: &mut [IoSliceMut<'_>]) -> Result<Option<usize>, Errno> {
        loop {
            match rustix::io::readv(&self.0, buffer) {
                Ok(length) => return Ok(Some(length)),
                // ENOENT: the request was interrupted before it was read.
                Err(Errno::INTR | Errno::AGAIN | Errno::NOENT) => {}
                Err(Errno::NODEV | Errno::CONNABORTED) => return Ok(None),
                Err(errno) => return Err(errno),
            }
        }
    }

    fn send(&self, pieces: &[IoSlice<'_>]) -> Result<(), Errno> {
        rustix::io::writev(&self.0, pieces).map(drop)
    }

    fn send_with_unreadable_byte(&self, message: &[u8]) -> Result<(), Errno> {
        raw::write_with_unreadable_byte(self.0.as_fd(), message)
    }

    /// Clones the descriptor. The clone has its own queue of in-flight requests.
    fn duplicate(&self) -> Result<Self, Errno> {
        let new = Self::open()?;
        raw::connect(new.0.as_fd(), self.0.as_fd())?;
        Ok(new)
    }
}

/// The system calls that have no safe wrapper.
#[allow(unsafe_code)]
mod raw {
    use rustix::fd::{AsRawFd, BorrowedFd};
    use rustix::io::Errno;
    use rustix::ioctl::{Setter, ioctl, opcode};

    /// Writes a message, and then one byte from address 0.
    pub fn write_with_unreadable_byte(device: BorrowedFd<'_>, message: &[u8]) -> Result<(), Errno> {
        let pieces = [
            libc::iovec { iov_base: message.as_ptr().cast_mut().cast(), iov_len: message.len() },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
        ];
        // SAFETY: `writev` only reads. The array and the message live through the call, and the kernel checks the null
        // pointer and fails with `EFAULT`.
        if unsafe { libc::writev(device.as_raw_fd(), pieces.as_ptr(), 2) } >= 0 {
            return Ok(());
        }
        Err(Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO))
    }

    /// `FUSE_DEV_IOC_CLONE`: connects `new` to the mount of `mounted`.
    pub fn connect(new: BorrowedFd<'_>, mounted: BorrowedFd<'_>) -> Result<(), Errno> {
        const CLONE: rustix::ioctl::Opcode = opcode::read::<u32>(229, 0);
        let descriptor = u32::try_from(mounted.as_raw_fd()).map_err(|_| Errno::BADF)?;
        // SAFETY: this opcode reads a u32 from the pointer it is given and writes nothing, whatever its direction bits
        // say; `Setter` passes a pointer to a u32 that lives through the call. On a descriptor that is not /dev/fuse it
        // fails.
        unsafe { ioctl(new, Setter::<CLONE, u32>::new(descriptor)) }
    }
}
