//! What rings need from the host: the CPUs, and permission to send io_uring commands to `/dev/fuse`.

#![allow(unsafe_code)]

use io_uring::{IoUring, opcode, types};
use rustix::fd::{AsRawFd, BorrowedFd};
use std::io;

/// Each queue costs two threads. An estimate of what keeps an idle mount small.
const QUEUES_MAX: usize = 64;

/// The number of queues that the kernel expects: one for each possible CPU.
///
/// # Errors
/// The reason why this process should not use rings.
pub fn queue_count() -> io::Result<usize> {
    let possible = std::fs::read_to_string("/sys/devices/system/cpu/possible")?;
    let count = count_of(&possible).filter(|count| *count <= QUEUES_MAX);
    let count = count.ok_or_else(|| io::Error::other(format!("the host may have more than {QUEUES_MAX} CPUs")))?;
    let mut allowed = 0u64;
    // SAFETY: the kernel writes at most the given size, which is that of `allowed`.
    if unsafe { libc::syscall(libc::SYS_sched_getaffinity, 0, size_of::<u64>(), &raw mut allowed) } < 0 {
        return Err(io::Error::last_os_error());
    }
    if (allowed.trailing_ones() as usize) < count {
        return Err(io::Error::other("the mount may not run on every possible CPU"));
    }
    if !holdfast_mounts::sees_all_processes() {
        // `signals` reads the callers' state.
        return Err(io::Error::other("the mount runs in a PID namespace"));
    }
    Ok(count)
}

/// The length of a CPU list that is one range from 0.
fn count_of(list: &str) -> Option<usize> {
    match list.trim() {
        "0" => Some(1),
        list => list.strip_prefix("0-")?.parse::<usize>().ok()?.checked_add(1),
    }
}

/// Binds this thread to a CPU.
pub(super) fn pin(cpu: usize) -> io::Result<()> {
    let only = 1u64 << cpu;
    // SAFETY: the kernel reads at most the given size, which is that of `only`.
    let result = unsafe { libc::syscall(libc::SYS_sched_setaffinity, 0, size_of::<u64>(), &raw const only) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Checks that an io_uring command reaches the FUSE driver. If a security module refused them only after the
/// negotiation, all calls would wait for ever.
pub(super) fn probe(device: BorrowedFd<'_>) -> io::Result<()> {
    let mut ring = IoUring::new(1)?;
    // The driver answers a command of this short format with `EINVAL`, and changes nothing.
    let command = opcode::UringCmd16::new(types::Fd(device.as_raw_fd()), 0).build();
    // SAFETY: the command refers to no memory, and the descriptor outlives it.
    unsafe { ring.submission().push(&command) }.map_err(io::Error::other)?;
    ring.submit_and_wait(1)?;
    let errno = ring.completion().next().map_or(libc::EIO, |completion| -completion.result());
    if errno == libc::EINVAL { Ok(()) } else { Err(io::Error::from_raw_os_error(errno)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_contiguous_cpu_list_gives_a_queue_count() {
        let lists = ["0\n", "0-1\n", "0-63", "0-3,8-11", "1-2", ""];
        assert_eq!(lists.map(count_of), [Some(1), Some(2), Some(64), None, None, None]);
    }
}
