//! Runs a batch of reads, writes and syncs concurrently on an io_uring. Only this module and [`reads`] are unsafe.
//!
//! ```text
//! run(operations) ──push──▶ in flight ──completion──▶ settled ──▶ handed back, one by one ── none left ──▶ returns
//!                              ▲                        │
//!                              └──── the rest of it ────┘ short
//! ```
//!
//! # Safety
//!
//! The kernel may access an entry's memory until it posts that entry's completion. These rules make that sound:
//! * *A buffer outlives its operation.* [`Ring::run`] owns the operations (a read owns its buffer, a write borrows for
//!   longer than the call) and returns each only after its completion. It neither returns nor unwinds while the kernel
//!   holds any: the `drop` of [`Flight`] waits before the operations are dropped, also if the callback panics.
//! * *Nothing is cancelled and no wait times out*, so no completion can arrive unexpectedly late.
//! * *A wait that fails permanently aborts the process*, because the kernel would otherwise access freed memory.
//! * *An entry that the kernel did not take is never submitted later.* A ring that refuses one is dropped with it.
//! * *Completions are never lost.* At most [`ENTRIES`] are in flight, and the completion queue holds twice as many.
//! * *Child processes have no access.* The descriptor closes on `exec`, and `fork` does not copy the ring's pages.
//! * *One thread uses a ring at a time*, because each call owns its ring.
//!
//! # Guarantees
//!
//! A short transfer is continued. A transfer that would block the ring is finished with a plain system call. A sync is
//! submitted once, and its error is returned. A sync is never linked to a write, which could be short: it is a separate
//! operation, submitted after the write has completed in full.

#![allow(unsafe_code)]

pub(crate) mod reads;

use crate::refusal::Refusal;
use io_uring::{IoUring, Probe, opcode, squeue, types};
use std::collections::VecDeque;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// Maximum operations in flight. Chosen by eye, to exceed the queue depth of disks.
const ENTRIES: u32 = 64;
/// Maximum size of one transfer; the rest follows as after a short transfer. The kernel's own limit is just below 2
/// GiB. Small in tests, so that they exercise short transfers constantly.
const TRANSFER_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 1 << 30 };
/// `IORING_ENTER_GETEVENTS`: makes `io_uring_enter` wait for completions.
const GET_EVENTS: u32 = 1;

/// The kind of an operation, with its buffer.
pub(crate) enum Transfer<'a> {
    /// Fill the buffer.
    Read(Vec<u8>),
    /// Write the whole slice.
    Write(&'a [u8]),
    /// `fdatasync`.
    Sync,
}

/// One read, write or sync of a batch.
pub(crate) struct Operation<'a> {
    pub file: &'a File,
    pub offset: u64,
    pub transfer: Transfer<'a>,
    /// Bytes transferred so far.
    done: usize,
}

/// An idle ring, with no operation in flight.
pub(crate) struct Ring(IoUring);

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ring").finish_non_exhaustive()
    }
}

/// A batch of operations in flight.
struct Flight<'r, 'a> {
    ring: &'r mut IoUring,
    /// `None` once an operation has been returned. The slots and their buffers never move.
    operations: Vec<Option<Operation<'a>>>,
    /// Indexes of the operations that still have to be pushed.
    waiting: VecDeque<usize>,
    /// The number of pushed entries whose completion has not been consumed.
    pushed: usize,
}

impl<'a> Operation<'a> {
    pub(crate) fn new(file: &'a File, offset: u64, transfer: Transfer<'a>) -> Self {
        Self { file, offset, transfer, done: 0 }
    }

    fn bytes(&self) -> usize {
        match &self.transfer {
            Transfer::Read(buffer) => buffer.len(),
            Transfer::Write(bytes) => bytes.len(),
            Transfer::Sync => 0,
        }
    }

    /// Builds the submission entry for the remaining bytes. It points into the operation's buffer.
    fn entry(&mut self) -> squeue::Entry {
        let fd = types::Fd(self.file.as_raw_fd());
        let from = self.done;
        let offset = self.offset + self.done as u64;
        match &mut self.transfer {
            Transfer::Read(buffer) => {
                let left = &mut buffer[from..];
                let length = left.len().min(TRANSFER_BYTES_MAX) as u32;
                opcode::Read::new(fd, left.as_mut_ptr(), length).offset(offset).build()
            }
            Transfer::Write(bytes) => {
                let left = &bytes[from..];
                let length = left.len().min(TRANSFER_BYTES_MAX) as u32;
                opcode::Write::new(fd, left.as_ptr(), length).offset(offset).build()
            }
            Transfer::Sync => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
        }
    }

    /// Handles a completion. Returns `None` if the transfer was short and must continue.
    fn settle(&mut self, answer: i32) -> Option<io::Result<()>> {
        if answer < 0 {
            let error = io::Error::from_raw_os_error(-answer);
            let again = matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock);
            // A failed sync is never retried, whatever the error.
            return Some(if again && !matches!(self.transfer, Transfer::Sync) { self.finish() } else { Err(error) });
        }
        self.done += answer as usize;
        assert!(self.done <= self.bytes(), "the kernel moved more than it was asked to");
        match &self.transfer {
            Transfer::Sync => Some(Ok(())),
            _ if self.done == self.bytes() => Some(Ok(())),
            Transfer::Read(_) if answer == 0 => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            Transfer::Write(_) if answer == 0 => Some(Err(io::ErrorKind::WriteZero.into())),
            Transfer::Read(_) | Transfer::Write(_) => None,
        }
    }

    /// Finishes the operation with plain system calls.
    fn finish(&mut self) -> io::Result<()> {
        let from = self.done;
        let offset = self.offset + self.done as u64;
        match &mut self.transfer {
            Transfer::Read(buffer) => self.file.read_exact_at(&mut buffer[from..], offset),
            Transfer::Write(bytes) => self.file.write_all_at(&bytes[from..], offset),
            Transfer::Sync => self.file.sync_data(),
        }
    }
}

impl Ring {
    pub(crate) fn new() -> io::Result<Self> {
        // `COOP_TASKRUN` stops completions from interrupting this thread. Kernels before 5.19 reject the flag.
        match IoUring::builder().dontfork().setup_coop_taskrun().build(ENTRIES) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                IoUring::builder().dontfork().build(ENTRIES).map(Self)
            }
            made => made.map(Self),
        }
    }

    /// Checks that a ring can be created, supports our operations and completes one. A seccomp filter may allow only
    /// some of the three io_uring system calls.
    pub(crate) fn probe() -> Result<(), Refusal> {
        let mut ring = Self::new().map_err(Refusal::Setup)?.0;
        let mut known = Probe::new();
        ring.submitter().register_probe(&mut known).map_err(Refusal::Setup)?;
        let needed = [("READ", opcode::Read::CODE), ("WRITE", opcode::Write::CODE), ("FSYNC", opcode::Fsync::CODE)];
        if let Some((name, _)) = needed.into_iter().find(|(_, code)| !known.is_supported(*code)) {
            return Err(Refusal::Missing(name));
        }
        // SAFETY: a no-op entry points to no memory.
        unsafe { ring.submission().push(&opcode::Nop::new().build()) }.expect("a new ring has room");
        ring.submit_and_wait(1).map_err(Refusal::Setup)?;
        let answered = ring.completion().next().is_some_and(|completion| completion.result() >= 0);
        if answered { Ok(()) } else { Err(Refusal::Missing("NOP")) }
    }

    /// Runs `operations` in any order, as many at a time as the ring holds. Calls `done` with each operation and its
    /// index as it completes. Returns the ring, unless it failed and plain system calls had to do the rest.
    pub(crate) fn run<'a>(
        mut self,
        operations: Vec<Operation<'a>>,
        done: &mut dyn FnMut(usize, Operation<'a>, io::Result<()>),
    ) -> Option<Self> {
        let waiting = (0..operations.len()).collect();
        let operations = operations.into_iter().map(Some).collect();
        let mut flight = Flight { ring: &mut self.0, operations, waiting, pushed: 0 };
        let works = flight.run(done);
        drop(flight);
        works.then_some(self)
    }
}

impl<'a> Flight<'_, 'a> {
    fn run(&mut self, done: &mut dyn FnMut(usize, Operation<'a>, io::Result<()>)) -> bool {
        loop {
            self.push();
            if self.pushed == 0 {
                return true;
            }
            if !self.wait() {
                break;
            }
            while let Some((index, answer)) = self.next_completion() {
                let operation = self.operations[index].as_mut().expect("in flight, so not handed back");
                match operation.settle(answer) {
                    None => self.waiting.push_back(index),
                    Some(result) => {
                        let operation = self.operations[index].take().expect("just seen");
                        done(index, operation, result);
                    }
                }
            }
        }
        // The ring refuses submissions, and nothing is in flight.
        for index in 0..self.operations.len() {
            if let Some(mut operation) = self.operations[index].take() {
                let result = operation.finish();
                done(index, operation, result);
            }
        }
        false
    }

    fn push(&mut self) {
        while self.pushed < ENTRIES as usize {
            let Some(index) = self.waiting.pop_front() else { return };
            let operation = self.operations[index].as_mut().expect("waiting, so not handed back");
            let entry = operation.entry().user_data(index as u64);
            // SAFETY: the entry points into `operations[index]`, which is untouched until its completion is consumed.
            // See the module documentation.
            unsafe { self.ring.submission().push(&entry) }.expect("no more are pushed than there is room");
            self.pushed += 1;
        }
    }

    fn next_completion(&mut self) -> Option<(usize, i32)> {
        let completion = self.ring.completion().next()?;
        self.pushed -= 1;
        Some((completion.user_data() as usize, completion.result()))
    }

    /// Returns the number of entries that the kernel has taken and not yet returned.
    fn taken(&mut self) -> usize {
        self.pushed - self.ring.submission().len()
    }

    /// Submits the pushed entries and waits for a completion. Returns `false` if the ring refuses them and nothing is
    /// in flight.
    fn wait(&mut self) -> bool {
        match self.ring.submit_and_wait(1) {
            Ok(_) => true,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => true,
            // Probably out of memory. The operations in flight will complete and free some.
            Err(_) if self.taken() > 0 => {
                self.wait_for_taken();
                true
            }
            Err(_) => false,
        }
    }

    /// Waits for one in-flight entry to complete, without submitting anything.
    fn wait_for_taken(&mut self) {
        while self.ring.completion().is_empty() {
            // SAFETY: submits no entry and passes no argument.
            let waited = unsafe { self.ring.submitter().enter::<()>(0, 1, GET_EVENTS, None) };
            match waited {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    eprintln!(
                        "io_uring_enter: {error}: cannot wait for I/O in flight; aborting to protect its buffers"
                    );
                    std::process::abort();
                }
                _ => {}
            }
        }
    }
}

impl Drop for Flight<'_, '_> {
    fn drop(&mut self) {
        // Entries remain only if the callback panicked. Unsubmitted ones are dropped with the ring.
        while self.taken() > 0 {
            self.wait_for_taken();
            while self.next_completion().is_some() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io_backend::tests::under_a_filter;
    use rustix::io::Errno;
    use std::io::Write as _;
    use std::os::fd::OwnedFd;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc::channel;

    fn file_of(bytes: &[u8]) -> File {
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(bytes, 0).expect("written");
        file
    }

    fn answer(errno: Errno) -> i32 {
        -errno.raw_os_error()
    }

    fn kind(settled: Option<io::Result<()>>) -> Option<io::ErrorKind> {
        settled.and_then(|result| result.err().map(|error| error.kind()))
    }

    #[test]
    fn short_transfer_continues() {
        let file = file_of(b"0123456789");
        let mut read = Operation::new(&file, 1, Transfer::Read(vec![0; 9]));
        assert!(read.settle(4).is_none() && read.done == 4, "more to do");
        // A plain system call transfers the rest.
        assert!(read.settle(answer(Errno::AGAIN)).expect("ended").is_ok());
        let Transfer::Read(buffer) = &read.transfer else { unreachable!() };
        assert_eq!(*buffer, [&[0; 4][..], b"56789"].concat());
        let mut write = Operation::new(&file, 2, Transfer::Write(b"abcd"));
        assert!(write.settle(1).is_none());
        assert!(write.settle(answer(Errno::INTR)).expect("ended").is_ok());
        let mut found = [0; 10];
        file.read_exact_at(&mut found, 0).expect("read");
        assert_eq!(&found, b"012bcd6789");
    }

    #[test]
    fn zero_length_completion_is_an_error() {
        let file = file_of(b"");
        let settled = Operation::new(&file, 0, Transfer::Read(vec![0; 9])).settle(0);
        assert_eq!(kind(settled), Some(io::ErrorKind::UnexpectedEof));
        let settled = Operation::new(&file, 0, Transfer::Write(b"x")).settle(0);
        assert_eq!(kind(settled), Some(io::ErrorKind::WriteZero));
        let settled = Operation::new(&file, 0, Transfer::Write(b"x")).settle(answer(Errno::NOSPC));
        assert_eq!(kind(settled), Some(io::ErrorKind::StorageFull));
    }

    #[test]
    fn failed_sync_is_never_retried() {
        let file = file_of(b"");
        for errno in [Errno::IO, Errno::INTR, Errno::AGAIN, Errno::NOSPC] {
            let settled = Operation::new(&file, 0, Transfer::Sync).settle(answer(errno));
            assert_eq!(settled.expect("ended").expect_err("failed").raw_os_error(), Some(errno.raw_os_error()));
        }
    }

    /// A read from an empty pipe stays in flight for as long as the test needs.
    #[test]
    fn panicking_callback_waits_for_io_in_flight() {
        let Ok(ring) = Ring::new() else { return };
        let file = file_of(b"x");
        let (reader, mut writer) = io::pipe().expect("a pipe");
        let reader = File::from(OwnedFd::from(reader));
        let (panics, told) = channel();
        let written = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let written = &written;
            scope.spawn(move || {
                told.recv().expect("told");
                written.store(true, Ordering::SeqCst);
                writer.write_all(b"y").expect("written");
            });
            let read = |file| Operation::new(file, 0, Transfer::Read(vec![0]));
            let run = AssertUnwindSafe(|| {
                ring.run(vec![read(&reader), read(&file)], &mut |index, _, _| {
                    assert_eq!(index, 1, "the pipe has nothing yet");
                    panics.send(()).expect("heard");
                    panic!("on purpose");
                })
            });
            assert!(catch_unwind(run).is_err());
            assert!(
                written.load(Ordering::SeqCst),
                "the buffer of the pipe's read was given up while the kernel had it"
            );
        });
    }

    #[test]
    fn failed_ring_falls_back_and_is_dropped() {
        let file = file_of(b"0123456789");
        let Ok(ring) = Ring::new() else { return };
        let mut found = Vec::new();
        under_a_filter(&[libc::SYS_io_uring_enter], Errno::NOMEM, || {
            let reads = (0..10).map(|n| Operation::new(&file, n, Transfer::Read(vec![0]))).collect();
            let kept = ring.run(reads, &mut |index, operation, result| {
                result.expect("read all the same");
                let Transfer::Read(buffer) = operation.transfer else { unreachable!() };
                found.push((index, buffer[0]));
            });
            assert!(kept.is_none(), "it is not used again");
        });
        assert_eq!(found, (0..10).map(|n| (n, b'0' + n as u8)).collect::<Vec<_>>());
    }
}
