//! The memory in which the relay and the worker exchange requests and replies.
//!
//! ```text
//! queue: | counters | a state word for each slot | slot 0 | slot 1 | ...
//! slot:  | the kernel's headers | reply's error and length | (page boundary) request's payload | reply's payload |
//!
//! the kernel's ──deliver──▶ delivered ──take──▶ taken ──answer──▶ answered ──collect──▶ the kernel's
//! ```
//! Invariants:
//! * The worker uses a slot only while it is taken, and the relay and the kernel only while it is not.
//! * A reply is written behind its request, so a worker that dies midway leaves the request intact.
//! * The supervisor outlives upgrades of the worker. A release that changes this layout must still serve the old one.

#![allow(unsafe_code)]

use crate::device::abi::{IN_HEADER_BYTES, REQUEST_BYTES_MAX};
use crate::device::decode::{self, Header};
use crate::device::encode;
use crate::memfd::Region;
use rustix::process::{Resource, getrlimit};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

/// The most requests in flight from one CPU. Unused slots cost only address space.
pub(super) const SLOTS_MAX: usize = 4096;
const PAGE_BYTES: usize = 4096;
/// Space for the largest write and its reply.
const PAYLOAD_BYTES: usize = REQUEST_BYTES_MAX as usize + PAGE_BYTES;
const SLOT_BYTES: usize = PAGE_BYTES + PAYLOAD_BYTES;
const SLOTS_AT: usize = PAGE_BYTES + 8 * SLOTS_MAX;
const QUEUE_BYTES: usize = SLOTS_AT + SLOTS_MAX * SLOT_BYTES;

/// Offsets of a queue's counters.
mod counter {
    /// The relay has ended.
    pub const CLOSED: usize = 0;
    /// The slots that are in use.
    pub const SLOTS: usize = 4;
    /// The ticket of the last delivered request, of 64 bits.
    pub const TICKET: usize = 8;
    /// A futex that changes after each batch of requests.
    pub const REQUESTS: usize = 16;
    /// A futex that counts replies.
    pub const REPLIES: usize = 20;
    /// A futex that counts the replies that the kernel has received.
    pub const COMMITTED: usize = 24;
    /// The threads that wait on `COMMITTED`. One that was killed meanwhile only causes needless wake-up calls.
    pub const AWAITED: usize = 28;
    /// The slots' state words.
    pub const STATES: usize = 64;
}

/// Offsets in a slot. The first four belong to the kernel's `struct fuse_uring_req_header`.
mod field {
    pub const HEADER: usize = 0;
    pub const ARGUMENTS: usize = 128;
    pub const PAYLOAD_LENGTH: usize = 272;
    pub const KERNEL_END: usize = 288;
    pub const REPLY_ERROR: usize = 512;
    pub const REPLY_LENGTH: usize = 516;
    pub const PAYLOAD: usize = super::PAGE_BYTES;
}
const ARGUMENTS_BYTES_MAX: usize = 128;

/// A state word is 0 while the kernel has the slot, and otherwise the request's ticket above these flags.
const TAKEN: u64 = 1;
const ANSWERED: u64 = 2;
const FLAG_BITS: u32 = 2;

/// How often a thread that waits for the relay checks whether it has ended.
const CLOSED_CHECK: Duration = Duration::from_millis(100);

/// The place of a request in the rings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotId {
    pub(super) cpu: usize,
    pub(super) slot: usize,
}

/// The queues of one mount.
#[derive(Clone, Debug)]
pub struct Rings(Arc<Region>);

impl Rings {
    /// Creates empty queues.
    pub fn new(queues: usize) -> io::Result<Self> {
        let bytes = queues * QUEUE_BYTES;
        // Exceeding the limit would raise `SIGXFSZ`.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < bytes as u64) {
            return Err(io::Error::other("the limit on file sizes (ulimit -f) is too low"));
        }
        Ok(Self(Arc::new(Region::new("holdfast-rings", bytes)?)))
    }

    /// Maps the queues that another process has created.
    pub fn adopt(file: File) -> io::Result<Self> {
        let region = Region::adopt(file)?;
        if !region.len().is_multiple_of(QUEUE_BYTES) {
            return Err(io::Error::other("the io_uring queues have another release's layout"));
        }
        Ok(Self(Arc::new(region)))
    }

    /// The memory's file.
    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// The number of queues.
    pub fn count(&self) -> usize {
        self.0.len() / QUEUE_BYTES
    }

    pub(in crate::device) fn queues(&self) -> impl Iterator<Item = Queue> {
        (0..self.count()).map(|cpu| self.queue(cpu))
    }

    pub(super) fn queue(&self, cpu: usize) -> Queue {
        Queue { region: self.0.clone(), cpu }
    }

    /// Waits until the kernel has received all replies so far. That takes the relay one system call.
    pub fn await_replies(&self) {
        self.queues().for_each(|queue| queue.await_replies());
    }
}

/// One CPU's queue.
#[derive(Clone, Debug)]
pub(in crate::device) struct Queue {
    region: Arc<Region>,
    cpu: usize,
}

impl Queue {
    pub fn cpu(&self) -> usize {
        self.cpu
    }

    fn counter(&self, at: usize) -> &AtomicU32 {
        // SAFETY: the word is aligned and lies in the mapping, which `self` keeps. All its users are atomic.
        unsafe { AtomicU32::from_ptr(self.region.address(self.cpu * QUEUE_BYTES + at, 4).cast()) }
    }

    fn wide_counter(&self, at: usize) -> &AtomicU64 {
        // SAFETY: as in `counter`.
        unsafe { AtomicU64::from_ptr(self.region.address(self.cpu * QUEUE_BYTES + at, 8).cast()) }
    }

    fn state(&self, slot: usize) -> &AtomicU64 {
        assert!(slot < SLOTS_MAX, "slot {slot} does not exist");
        self.wide_counter(counter::STATES + 8 * slot)
    }

    /// The offset in the region of a range in a slot.
    fn offset(&self, slot: usize, at: usize, length: usize) -> usize {
        assert!(slot < SLOTS_MAX && at + length <= SLOT_BYTES, "{length} bytes at {at} are outside slot {slot}");
        self.cpu * QUEUE_BYTES + SLOTS_AT + slot * SLOT_BYTES + at
    }

    fn address(&self, slot: usize, at: usize, length: usize) -> *mut u8 {
        self.region.address(self.offset(slot, at, length), length)
    }

    /// Shows bytes of a slot that is the caller's, and stays so during the call.
    fn view<T>(&self, slot: usize, at: usize, length: usize, look: impl FnOnce(&[u8]) -> T) -> T {
        // SAFETY: the range lies in the mapping. Only the slot's owner writes to it (see the invariants).
        look(unsafe { std::slice::from_raw_parts(self.address(slot, at, length), length) })
    }

    fn number(&self, slot: usize, at: usize) -> u32 {
        self.view(slot, at, 4, |bytes| u32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    fn write(&self, slot: usize, at: usize, bytes: &[u8]) {
        self.region.write(self.offset(slot, at, bytes.len()), bytes);
    }

    fn payload_length(&self, slot: usize) -> usize {
        self.number(slot, field::PAYLOAD_LENGTH) as usize
    }

    /// The header of the request in a slot.
    pub fn header(&self, slot: usize) -> Header {
        self.view(slot, field::HEADER, IN_HEADER_BYTES, decode::header).expect("a header has this length")
    }

    /// The request without its payload, as `/dev/fuse` would deliver it.
    pub fn head(&self, slot: usize) -> Vec<u8> {
        let length = self.number(slot, field::HEADER) as usize;
        let arguments = length.saturating_sub(IN_HEADER_BYTES + self.payload_length(slot)).min(ARGUMENTS_BYTES_MAX);
        self.view(slot, 0, field::KERNEL_END, |headers| {
            [&headers[field::HEADER..][..IN_HEADER_BYTES], &headers[field::ARGUMENTS..][..arguments]].concat()
        })
    }

    /// Shows the request's payload. `look` must not answer the request.
    pub fn payload<T>(&self, slot: usize, look: impl FnOnce(&[u8]) -> T) -> T {
        self.view(slot, field::PAYLOAD, self.payload_length(slot), look)
    }

    /// The whole request, as `/dev/fuse` would deliver it.
    pub fn request(&self, slot: usize) -> Vec<u8> {
        let mut request = self.head(slot);
        self.payload(slot, |payload| request.extend_from_slice(payload));
        request
    }

    /// The number of slots in use.
    pub fn slots(&self) -> usize {
        self.counter(counter::SLOTS).load(SeqCst) as usize
    }

    /// Takes the next slot into use. Returns its buffers for the kernel: the headers and the payload.
    pub fn add_slot(&self) -> [libc::iovec; 2] {
        let slot = self.counter(counter::SLOTS).fetch_add(1, SeqCst) as usize;
        [(field::HEADER, field::KERNEL_END), (field::PAYLOAD, PAYLOAD_BYTES)]
            .map(|(at, length)| libc::iovec { iov_base: self.address(slot, at, length).cast(), iov_len: length })
    }

    /// Frees the memory of a slot that holds no request.
    pub fn trim(&self, slot: usize) -> io::Result<()> {
        self.region.clear(self.offset(slot, 0, SLOT_BYTES), SLOT_BYTES)
    }

    /// Hands requests to the worker.
    pub fn deliver(&self, slots: &[usize]) {
        let mut ticket = self.wide_counter(counter::TICKET).load(SeqCst);
        for slot in slots {
            ticket += 1;
            self.state(*slot).store(ticket << FLAG_BITS, SeqCst);
        }
        self.wide_counter(counter::TICKET).store(ticket, SeqCst);
        signal(self.counter(counter::REQUESTS));
    }

    /// The slots with exactly these flags, in the order of delivery.
    fn flagged(&self, flags: u64) -> Vec<usize> {
        // The scan could find a later ticket, and miss one before it.
        let tickets = 1..=self.wide_counter(counter::TICKET).load(SeqCst);
        let mut found: Vec<(u64, usize)> = (0..self.slots())
            .map(|slot| (self.state(slot).load(SeqCst), slot))
            .filter(|(state, _)| state & (TAKEN | ANSWERED) == flags && tickets.contains(&(state >> FLAG_BITS)))
            .collect();
        found.sort_unstable();
        found.into_iter().map(|(_, slot)| slot).collect()
    }

    /// Returns the requests that no worker has taken, or `None` once the relay has ended. If there are none, waits for
    /// one or for the timeout, and returns an empty list.
    pub fn receive(&self, timeout: Option<Duration>) -> Option<Vec<usize>> {
        let seen = self.counter(counter::REQUESTS).load(SeqCst);
        if self.is_closed() {
            return None;
        }
        let delivered = self.flagged(0);
        if delivered.is_empty() {
            wait(self.counter(counter::REQUESTS), seen, timeout);
        }
        Some(delivered)
    }

    /// The requests that a worker has taken and not answered.
    pub fn taken(&self) -> Vec<usize> {
        self.flagged(TAKEN)
    }

    /// Takes a request. Returns a value for [`Self::is_unanswered`].
    pub fn take(&self, slot: usize) -> u64 {
        self.state(slot).fetch_or(TAKEN, SeqCst) | TAKEN
    }

    /// Whether the request for which [`Self::take`] returned `taken` still waits.
    pub fn is_unanswered(&self, slot: usize, taken: u64) -> bool {
        self.state(slot).load(SeqCst) == taken
    }

    /// Answers a taken request. `error` is 0 or a negative errno. A reply that does not fit becomes `EIO`.
    pub fn answer<'a>(&self, slot: usize, mut error: i32, pieces: impl Iterator<Item = &'a [u8]>) {
        let (start, mut length) = (self.payload_length(slot), 0);
        for piece in pieces {
            if start + length + piece.len() > PAYLOAD_BYTES {
                tracing::error!(unique = self.header(slot).unique, "a reply exceeds its buffer");
                (error, length) = (-libc::EIO, 0);
                break;
            }
            self.write(slot, field::PAYLOAD + start + length, piece);
            length += piece.len();
        }
        self.write(slot, field::REPLY_ERROR, &error.to_ne_bytes());
        self.write(slot, field::REPLY_LENGTH, &(length as u32).to_ne_bytes());
        self.state(slot).fetch_or(ANSWERED, SeqCst);
        self.announce_replies();
    }

    /// Makes the relay look for replies.
    pub fn announce_replies(&self) {
        signal(self.replies());
    }

    /// The futex that counts replies.
    pub fn replies(&self) -> &AtomicU32 {
        self.counter(counter::REPLIES)
    }

    /// If a slot is answered, puts the reply where the kernel expects it, and returns the request id.
    pub fn collect(&self, slot: usize) -> Option<u64> {
        if self.state(slot).load(SeqCst) & ANSWERED == 0 {
            return None;
        }
        self.state(slot).store(0, SeqCst);
        let (start, length) = (self.payload_length(slot), self.number(slot, field::REPLY_LENGTH) as usize);
        if start > 0 {
            let payload = self.address(slot, field::PAYLOAD, start + length);
            // SAFETY: both ranges lie in the slot, which is the relay's now. They may overlap.
            unsafe { std::ptr::copy(payload.add(start), payload, length) };
        }
        Some(self.seal(slot, self.number(slot, field::REPLY_ERROR).cast_signed(), length))
    }

    /// Replaces the request's header with that of a reply, and returns the request id.
    pub fn seal(&self, slot: usize, error: i32, length: usize) -> u64 {
        let unique = self.header(slot).unique;
        self.write(slot, field::HEADER, &encode::header(unique, error, length));
        self.write(slot, field::PAYLOAD_LENGTH, &(length as u32).to_ne_bytes());
        unique
    }

    /// Records that the kernel has the replies up to this value of [`Self::replies`].
    pub fn committed(&self, replies: u32) {
        self.counter(counter::COMMITTED).store(replies, SeqCst);
        if self.counter(counter::AWAITED).load(SeqCst) != 0 {
            wake(self.counter(counter::COMMITTED));
        }
    }

    fn await_replies(&self) {
        let wanted = self.replies().load(SeqCst);
        loop {
            let committed = self.counter(counter::COMMITTED).load(SeqCst);
            if committed.wrapping_sub(wanted).cast_signed() >= 0 || self.is_closed() {
                return;
            }
            self.counter(counter::AWAITED).fetch_add(1, SeqCst);
            wait(self.counter(counter::COMMITTED), committed, Some(CLOSED_CHECK));
            self.counter(counter::AWAITED).fetch_sub(1, SeqCst);
        }
    }

    /// Tells the worker that the relay has ended.
    pub fn close(&self) {
        self.counter(counter::CLOSED).store(1, SeqCst);
        signal(self.counter(counter::REQUESTS));
    }

    fn is_closed(&self) -> bool {
        self.counter(counter::CLOSED).load(SeqCst) != 0
    }
}

/// Changes a futex and wakes its waiters.
fn signal(futex: &AtomicU32) {
    futex.fetch_add(1, SeqCst);
    wake(futex);
}

fn wake(futex: &AtomicU32) {
    // SAFETY: the kernel uses only the word's address.
    unsafe { libc::syscall(libc::SYS_futex, futex.as_ptr(), libc::FUTEX_WAKE, i32::MAX) };
}

/// Sleeps while a futex has the value `seen`. May return early.
fn wait(futex: &AtomicU32, seen: u32, timeout: Option<Duration>) {
    let timeout = timeout
        .map(|time| libc::timespec { tv_sec: time.as_secs().cast_signed(), tv_nsec: time.subsec_nanos().into() });
    let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the kernel only reads the word and the timeout, which outlive the call.
    unsafe { libc::syscall(libc::SYS_futex, futex.as_ptr(), libc::FUTEX_WAIT, seen, timeout) };
}

#[cfg(test)]
mod tests;
