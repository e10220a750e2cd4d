//! Below feature level 6, the system call behind a write request, as the caller's registers and memory show it.
//!
//! FUSE passes on neither `RWF_APPEND` nor the length of a call that the kernel splits into several requests. Reading
//! them takes the right to trace the caller. They stay unknown for a caller in another PID namespace, for a 32-bit
//! program, for a kernel thread, and for io_uring and `io_submit`.
//!
//! Every function here may block, so only threads of [`crate::pool`] call them.

use super::source::Thread;
use super::status;
use holdfast_mounts::proc_field;
use holdfast_types::InodeId;

/// `UIO_MAXIOV`
const SEGMENTS_MAX: u64 = 1024;
/// The size of a `struct iovec`.
const SEGMENT_BYTES: usize = 2 * size_of::<usize>();

/// The number and the arguments of the system call in which a thread sleeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Registers {
    /// One of `libc::SYS_*`.
    number: libc::c_long,
    arguments: [u64; 6],
}

impl Registers {
    /// The call of a thread that has sent a request, once it sleeps.
    fn of(thread: Thread<'_>) -> Option<Self> {
        let line = status::once_asleep(thread, "syscall", |line| !line.starts_with("running"))?;
        Self::parse(&line)
    }

    /// Parses the number, six arguments, the stack pointer and the program counter.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        let number = fields.next()?.parse().ok()?;
        let mut register = || u64::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok();
        let arguments = [register()?, register()?, register()?, register()?, register()?, register()?];
        // A worker of io_uring has no stack in user space. Its other registers are those of the thread that started it.
        (register()? != 0).then_some(Self { number, arguments })
    }
}

/// A range of a caller's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Segment {
    address: u64,
    length: u64,
}

/// A call of the `write` family.
pub struct WriteCall<'a> {
    thread: Thread<'a>,
    inode: InodeId,
    /// The `RWF_*` flags.
    flags: i32,
    segments: Vec<Segment>,
    /// The file's size as the kernel has it now.
    pub kernel_size: u64,
}

impl<'a> WriteCall<'a> {
    /// The call in which a thread writes to `inode`, if it is one and can be read.
    pub(super) fn of(thread: Thread<'a>, inode: InodeId) -> Option<Self> {
        let Registers { number, arguments: [descriptor, address, count, _, _, flags] } = Registers::of(thread)?;
        let segments = match number {
            libc::SYS_write | libc::SYS_pwrite64 => vec![Segment { address, length: count }],
            libc::SYS_writev | libc::SYS_pwritev | libc::SYS_pwritev2 => segments(thread, address, count)?,
            _ => return None,
        };
        let flags = if number == libc::SYS_pwritev2 { flags as i32 } else { 0 };
        let file = thread.source.target(&thread.path(&format!("fd/{}", descriptor as u32)))?;
        (file.inode == inode).then_some(Self { thread, inode, flags, segments, kernel_size: file.size })
    }

    /// Whether it appends, through a descriptor that has `O_APPEND` or not.
    pub fn appends(&self, has_append_flag: bool) -> bool {
        self.flags & libc::RWF_APPEND != 0 || (has_append_flag && self.flags & libc::RWF_NOAPPEND == 0)
    }

    /// The number of bytes that the program has passed.
    pub fn length(&self) -> u64 {
        self.segments.iter().fold(0, |sum, segment| sum.saturating_add(segment.length))
    }

    /// The offset at which the kernel cuts the caller's writes short (`RLIMIT_FSIZE`).
    pub fn offset_limit(&self) -> u64 {
        let limits = self.thread.read("limits").unwrap_or_default();
        let limit = limits.lines().find_map(|line| line.strip_prefix("Max file size")?.split_whitespace().next());
        limit.and_then(|limit| limit.parse().ok()).unwrap_or(u64::MAX)
    }

    /// Whether the caller may have mapped the file that it writes to.
    pub fn may_map_its_file(&self) -> bool {
        let inode = self.inode.0.to_string();
        let names_inode = |line: &str| line.split_whitespace().nth(4) == Some(inode.as_str());
        self.thread.read("maps").is_none_or(|maps| maps.lines().any(names_inode))
    }

    /// Whether the call's bytes begin with these.
    pub fn starts_with(&self, data: &[u8]) -> bool {
        let mut own = Vec::new();
        self.copy(0, data.len() as u64, &mut own);
        own == data
    }

    /// Adds the call's bytes from `start` to `end` to `data`. Stops at the first byte that the kernel cannot read either.
    pub fn copy(&self, start: u64, end: u64, data: &mut Vec<u8>) {
        for Segment { address, length } in cut(&self.segments, start, end) {
            let filled = data.len();
            data.resize(filled + length as usize, 0);
            let copied = self.thread.memory(address, &mut data[filled..]).unwrap_or(0);
            data.truncate(filled + copied);
            if copied as u64 != length {
                return;
            }
        }
    }
}

/// How many write calls a thread has finished, which tells one call from the next. `None` without I/O accounting.
pub fn writes_finished(thread: Thread<'_>) -> Option<u64> {
    proc_field(&thread.read("io")?, "syscw:")?.parse().ok()
}

/// The parts of `segments` that hold the bytes from `start` to `end` of their concatenation.
fn cut(segments: &[Segment], start: u64, end: u64) -> Vec<Segment> {
    let mut parts = Vec::new();
    let mut position = 0u64;
    for segment in segments {
        let next = position.saturating_add(segment.length);
        let from = start.max(position);
        let to = end.min(next);
        if from < to {
            parts.push(Segment { address: segment.address.wrapping_add(from - position), length: to - from });
        }
        position = next;
    }
    parts
}

/// Reads an array of `struct iovec` from a thread's memory.
fn segments(thread: Thread<'_>, address: u64, count: u64) -> Option<Vec<Segment>> {
    let mut array = vec![0; count.min(SEGMENTS_MAX) as usize * SEGMENT_BYTES];
    thread.memory(address, &mut array).filter(|copied| *copied == array.len())?;
    let (words, _) = array.as_chunks();
    let (pairs, _) = words.as_chunks();
    let word = |bytes| usize::from_ne_bytes(bytes) as u64;
    Some(pairs.iter().map(|&[address, length]| Segment { address: word(address), length: word(length) }).collect())
}

#[cfg(test)]
mod tests {
    use super::super::source::Proc;
    use super::*;

    #[test]
    fn only_a_thread_of_the_program_shows_its_call() {
        let call = Registers::parse("20 0x3 0x7f00 0x12c 0x0 0x0 0x10 0x7ffd 0x7f12\n");
        assert_eq!(call, Some(Registers { number: 20, arguments: [3, 0x7f00, 300, 0, 0, 16] }));
        assert_eq!(Registers::parse("1 0x3 0x7f00 0x12c 0x0 0x0 0x10 0x0 0x0\n"), None, "a worker of io_uring");
        assert_eq!(Registers::parse("-1 0x7ffd 0x7f12\n"), None, "a page fault");
    }

    #[test]
    fn any_range_of_a_call_is_copied_from_its_segments() {
        let memory: Vec<u8> = (0..40).collect();
        let ranges = [30..35, 7..7, 0..3, 10..11];
        let whole: Vec<u8> = ranges.iter().flat_map(|range| memory[range.clone()].to_vec()).collect();
        let segment = |range: std::ops::Range<usize>| Segment {
            address: memory[range.clone()].as_ptr().expose_provenance() as u64,
            length: range.len() as u64,
        };
        let mut segments = ranges.map(segment).to_vec();
        // Nothing is mapped at address 0, so the copy ends there.
        segments.extend([Segment { address: 0, length: 5 }, segment(0..5)]);
        let call = WriteCall {
            thread: Thread { source: &Proc, id: std::process::id() },
            inode: InodeId(7),
            flags: 0,
            segments,
            kernel_size: 0,
        };
        for start in 0..=whole.len() {
            for end in start..=call.length() as usize {
                let mut data = Vec::new();
                call.copy(start as u64, end as u64, &mut data);
                assert_eq!(data, whole[start..end.min(whole.len())], "{start}..{end}");
            }
        }
    }
}
