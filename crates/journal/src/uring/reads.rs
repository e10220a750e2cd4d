//! Reads that a task submits to an io_uring without waiting. Their completions wake it through tokio's event loop.
//!
//! # Safety
//!
//! * *A buffer outlives its read.* The ring owns it until the last part has completed. A ring that is dropped earlier
//!   leaks it, because waiting for a hung disk would block the event loop.
//! * *An entry that the kernel did not take is never submitted later.* The ring then refuses all further reads.
//! * *Completions are never lost.* At most [`ENTRIES`] are in flight, and the completion queue holds twice as many.

use super::{ENTRIES, Ring};
use holdfast_buffers::Buffer;
use io_uring::{IoUring, opcode, squeue, types};
use std::collections::BTreeMap;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::task::{Context, Poll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Contiguous bytes of a file, and their place in a read's buffer.
#[derive(Debug)]
pub struct Part<'a> {
    /// From [`crate::DiskFile::descriptor`].
    pub file: BorrowedFd<'a>,
    /// Offset in the file.
    pub offset: u64,
    /// The bytes of the buffer to fill.
    pub within: Range<usize>,
}

/// Identifies a read of one [`ReadRing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(u64);

struct InFlight {
    buffer: Buffer,
    parts_left: usize,
    bytes_left: usize,
}

/// A ring for reads. The kernel completes a read on the thread that started it, so that thread must not block for long.
pub struct ReadRing {
    ring: AsyncFd<IoUring>,
    reads: BTreeMap<u64, InFlight>,
    next_id: u64,
    /// Entries that the kernel has taken and not returned.
    entries: usize,
    refuses: bool,
}

impl ReadRing {
    /// Must be called within a tokio runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let ring = Ring::new()?.0;
        // SAFETY: an `IoUring` owns one descriptor until it is dropped, and this one is never replaced.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
        Ok(Self { ring, reads: BTreeMap::new(), next_id: 0, entries: 0, refuses: false })
    }

    /// Starts to fill parts of each buffer, with one system call. The kernel can then notify the device once, and
    /// completes at once what is in the page cache. A read gets `None` if it has no part, or the ring is full or has failed.
    ///
    /// # Panics
    /// If a part lies outside its buffer, or has 4 GiB or more.
    pub fn start(&mut self, reads: Vec<(Buffer, Vec<Part<'_>>)>) -> Vec<Option<ReadId>> {
        let mut entries = Vec::new();
        let mut ids: Vec<_> =
            reads.into_iter().map(|(buffer, parts)| self.admit(buffer, &parts, &mut entries)).collect();
        if entries.is_empty() {
            return ids;
        }
        let ring = self.ring.get_mut();
        // SAFETY: the entries point into buffers whose bytes do not move. Each stays untouched in `reads` until all its
        // entries that the kernel takes have completed. See the module documentation.
        unsafe { ring.submission().push_multiple(&entries) }.expect("the queue is empty between calls");
        // The queue tells what the kernel took, also after an error.
        let _ = ring.submit();
        let taken = entries.len() - ring.submission().len();
        self.entries += taken;
        self.refuses = taken < entries.len();
        for entry in &entries[..taken] {
            self.reads.get_mut(&entry.get_user_data()).expect("admitted").parts_left += 1;
        }
        for id in &mut ids {
            if let Some(ReadId(untaken)) = id.take_if(|id| self.reads[&id.0].parts_left == 0) {
                self.reads.remove(&untaken);
            }
        }
        ids
    }

    /// Takes a read's buffer and appends its entries, if the ring has room for them.
    fn admit(&mut self, mut buffer: Buffer, parts: &[Part<'_>], entries: &mut Vec<squeue::Entry>) -> Option<ReadId> {
        if self.refuses || parts.is_empty() || self.entries + entries.len() + parts.len() > ENTRIES as usize {
            return None;
        }
        self.next_id += 1;
        let id = self.next_id;
        let buffer_bytes = buffer.len();
        let base = buffer.as_mut_ptr();
        entries.extend(parts.iter().map(|Part { file, offset, within }| {
            assert!(within.start <= within.end && within.end <= buffer_bytes, "a part lies outside its buffer");
            let into = base.wrapping_add(within.start);
            let length = u32::try_from(within.len()).expect("below 4 GiB");
            opcode::Read::new(types::Fd(file.as_raw_fd()), into, length).offset(*offset).build().user_data(id)
        }));
        let bytes_left = parts.iter().map(|part| part.within.len()).sum();
        self.reads.insert(id, InFlight { buffer, parts_left: 0, bytes_left });
        Some(ReadId(id))
    }

    /// Returns the reads that have completed, and arranges for the next completion to wake the task. A read that failed
    /// or was short has no buffer; a blocking read then tells why.
    pub fn poll_completed(&mut self, context: &mut Context<'_>) -> Vec<(ReadId, Option<Buffer>)> {
        // Readiness is cleared first, so that no completion goes unnoticed. An error means that the runtime is ending.
        while let Poll::Ready(Ok(mut ready)) = self.ring.poll_read_ready(context) {
            ready.clear_ready();
        }
        let mut completed = Vec::new();
        for completion in self.ring.get_mut().completion() {
            let id = completion.user_data();
            let read = self.reads.get_mut(&id).expect("kept until its last part completes");
            self.entries -= 1;
            read.parts_left -= 1;
            read.bytes_left -= usize::try_from(completion.result()).unwrap_or(0);
            if read.parts_left == 0 {
                let InFlight { buffer, bytes_left, .. } = self.reads.remove(&id).expect("just seen");
                completed.push((ReadId(id), (bytes_left == 0).then_some(buffer)));
            }
        }
        completed
    }
}

impl Drop for ReadRing {
    fn drop(&mut self) {
        // The kernel may still write to these buffers.
        for read in std::mem::take(&mut self.reads).into_values() {
            let _leaked = ManuallyDrop::new(read.buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io_backend::tests::under_a_filter;
    use holdfast_buffers::Buffers;
    use std::io::Write as _;
    use std::os::fd::AsFd;

    fn part(file: &impl AsFd, offset: u64, within: Range<usize>) -> Part<'_> {
        Part { file: file.as_fd(), offset, within }
    }

    async fn next(ring: &mut ReadRing) -> Vec<(ReadId, Option<Vec<u8>>)> {
        let completed = std::future::poll_fn(|context| match ring.poll_completed(context) {
            none if none.is_empty() => Poll::Pending,
            some => Poll::Ready(some),
        });
        completed.await.into_iter().map(|(id, buffer)| (id, buffer.map(|buffer| buffer.to_vec()))).collect()
    }

    fn digits() -> std::fs::File {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(b"0123456789").expect("written");
        file
    }

    /// A read from an empty pipe stays in flight for as long as the test needs.
    #[tokio::test]
    async fn a_hung_read_delays_no_other_and_its_completion_wakes_the_task() {
        let Ok(mut ring) = ReadRing::new() else { return };
        let buffers = Buffers::new(0);
        let file = digits();
        let (pipe, mut writer) = io::pipe().expect("a pipe");
        let started = ring.start(vec![
            (buffers.take(2), vec![part(&file, 9, 0..1), part(&pipe, 0, 1..2)]),
            (buffers.take(1), Vec::new()),
            (buffers.take(4), vec![part(&file, 5, 0..2), part(&file, 1, 2..4)]),
        ]);
        let [Some(hung), None, Some(whole)] = started[..] else { panic!("{started:?}") };
        assert_eq!(next(&mut ring).await, [(whole, Some(b"5612".to_vec()))]);
        let short = ring.start(vec![(buffers.take(4), vec![part(&file, 8, 0..4)])])[0].expect("started");
        assert_eq!(next(&mut ring).await, [(short, None)]);
        // This task runs only once the test waits.
        tokio::spawn(async move { writer.write_all(b"x").expect("written") });
        assert_eq!(next(&mut ring).await, [(hung, Some(b"9x".to_vec()))]);
    }

    #[tokio::test]
    async fn a_full_or_failed_ring_takes_no_read() {
        let Ok(mut ring) = ReadRing::new() else { return };
        let buffers = Buffers::new(0);
        let file = digits();
        let start = |ring: &mut ReadRing| {
            let reads = (0..40).map(|_| (buffers.take(1), vec![part(&file, 0, 0..1)]));
            ring.start(reads.collect()).into_iter().flatten().count()
        };
        assert_eq!((0..3).map(|_| start(&mut ring)).sum::<usize>(), ENTRIES as usize);
        while !ring.reads.is_empty() {
            next(&mut ring).await;
        }
        assert_eq!(under_a_filter(&[libc::SYS_io_uring_enter], rustix::io::Errno::NOMEM, || start(&mut ring)), 0);
        assert_eq!(start(&mut ring), 0, "it would submit the entry of a buffer that is gone");
    }
}
