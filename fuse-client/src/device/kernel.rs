//! System calls that `rustix` has no safe form of: loop devices, threads with private state, file handles, and reading a caller's
//! memory.

#![allow(unsafe_code)]

use rustix::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::io;

const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const BLKFLSBUF: libc::Ioctl = 0x1261;

/// `struct loop_config` of `linux/loop.h`. The arrays stand for fields that stay zero.
#[repr(C)]
struct LoopConfig {
    backing: u32,
    block_bytes: u32,
    geometry: [u64; 5],
    number_and_cipher: [u32; 3],
    flags: u32,
    names_and_reserved: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304, "the size of the kernel's struct");

fn checked(result: libc::c_int) -> io::Result<u32> {
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// The number of an unbound loop device. Another process may bind it first.
pub fn free_loop_device(control: BorrowedFd<'_>) -> io::Result<u32> {
    // SAFETY: the request takes no argument and touches no memory of ours.
    checked(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })
}

/// Binds a loop device and sets autoclear in one step (Linux 5.8), so the kernel frees the device when its last user
/// closes it, however this process exits.
pub fn bind_loop_device(device: BorrowedFd<'_>, backing: BorrowedFd<'_>) -> io::Result<()> {
    let config = LoopConfig {
        backing: backing.as_raw_fd().cast_unsigned(),
        block_bytes: 0,
        geometry: [0; 5],
        number_and_cipher: [0; 3],
        flags: LO_FLAGS_AUTOCLEAR,
        names_and_reserved: [0; 30],
    };
    // SAFETY: the request only reads a `loop_config`, and `config` has that layout and outlives the call.
    checked(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }).map(drop)
}

/// Syncs the file system on a block device without holding a reference to any of its mounts.
pub fn sync_block_device(device: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the request takes no argument and touches no memory of ours.
    checked(unsafe { libc::ioctl(device.as_raw_fd(), BLKFLSBUF) }).map(drop)
}

/// Runs `work` in a thread whose working directory is `directory`. Other threads keep theirs.
pub fn in_directory<T: Send>(directory: BorrowedFd<'_>, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    in_thread(|| {
        // SAFETY: `CLONE_FS` copies this thread's root, working directory and umask; no Rust value depends on those
        // being shared.
        checked(unsafe { libc::unshare(libc::CLONE_FS) })?;
        rustix::process::fchdir(directory)?;
        Ok(work())
    })?
}

/// `umount2(2)`, which waits uninterruptibly for this process's reply to `DESTROY`.
pub fn unmount(point: &std::path::Path, flags: rustix::mount::UnmountFlags) -> rustix::io::Result<()> {
    let unmount = || rustix::mount::unmount(point, flags);
    without_descriptors(unmount).unwrap_or_else(|_| unmount())
}

/// Runs `work` in a thread that holds none of this process's descriptors (Linux 5.9). It must use only those that it
/// opens, and return none.
///
/// This is for calls that wait for this process's own replies. If the process is killed meanwhile, a thread that shared
/// its descriptors would keep `/dev/fuse` open and wait for ever.
pub fn without_descriptors<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    in_thread(|| {
        // SAFETY: `CLOSE_RANGE_UNSHARE` gives this thread an empty table of its own, so the other threads' descriptors
        // stay open. This thread is new and owns no descriptor.
        unsafe { libc::syscall(libc::SYS_close_range, 0, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE) };
        work()
    })
}

/// Opens an inode that the kernel has of the FUSE file system of `root`, with `O_PATH` and without a lookup. Older kernels
/// take no such descriptor for the mount, so the calling thread gets a working directory of its own there.
pub fn open_node(root: BorrowedFd<'_>, node: u64, generation: u32) -> rustix::io::Result<OwnedFd> {
    /// `FILEID_INO64_GEN`, as `fuse_encode_fh` writes it.
    const HANDLE_TYPE: u32 = 0x81;
    let failure = || rustix::io::Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(rustix::io::Errno::IO);
    // SAFETY: `CLONE_FS` gives this thread its own working directory, and touches no memory of ours.
    if unsafe { libc::unshare(libc::CLONE_FS) } != 0 {
        return Err(failure());
    }
    rustix::process::fchdir(root)?;
    let handle: [u32; 5] = [12, HANDLE_TYPE, (node >> 32) as u32, node as u32, generation];
    // SAFETY: `handle` is a `struct file_handle` with the 12 bytes that it declares, and outlives the call.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, libc::AT_FDCWD, handle.as_ptr(), libc::O_PATH | libc::O_CLOEXEC)
    };
    // SAFETY: the call has just opened this descriptor, and nothing else owns it.
    if opened < 0 { Err(failure()) } else { Ok(unsafe { OwnedFd::from_raw_fd(opened as RawFd) }) }
}

/// Makes this process ignore `SIGHUP`, `SIGINT` and `SIGTERM`.
pub fn ignore_stop_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM] {
        // SAFETY: `SIG_IGN` installs no handler.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// The id of the calling thread, as its requests carry it.
pub fn this_thread() -> u32 {
    // SAFETY: the call takes no argument and cannot fail.
    unsafe { libc::gettid() }.cast_unsigned()
}

/// Whether a thread of a process has not exited yet.
pub fn has_thread(process: u32, thread: u32) -> bool {
    // SAFETY: signal 0 is not sent, and the call touches no memory of ours.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, 0) };
    result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH)
}

/// Fills `buffer` from another thread's memory, up to the first byte that the thread could not read. Returns the count.
pub fn read_memory(thread: u32, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let local = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let remote = libc::iovec { iov_base: std::ptr::without_provenance_mut(address as usize), iov_len: buffer.len() };
    // SAFETY: the kernel writes only to `local`, which describes the exclusively borrowed `buffer`. It resolves `remote`
    // in the other thread's address space, and checks it there.
    let copied = unsafe { libc::process_vm_readv(thread.cast_signed(), &raw const local, 1, &raw const remote, 1, 0) };
    usize::try_from(copied).map_err(|_| io::Error::last_os_error())
}

fn in_thread<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("mount".into()).spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
