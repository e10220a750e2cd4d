//! The supervisor's threads, which pass requests from the kernel to the worker and replies back.
//!
//! A request occupies a slot until its reply, and a wait for a lock may last for ever. So the relay adds slots before
//! they run out. If a burst exhausts them first, the kernel queues the rest, and fetches from that backlog only when it
//! receives a reply. After adding slots, the relay therefore provokes requests that it answers itself (*probes*), until
//! such a reply fetches nothing.
//!
//! Invariant: the kernel writes to a slot only while its thread is in `io_uring_enter` (`DEFER_TASKRUN`).

#![allow(unsafe_code)]

use super::host;
use super::queue::{Queue, Rings, SLOTS_MAX};
use crate::device::abi::{NOTIFY_RETRIEVE, op, ring};
use crate::device::channel::{Channel, is_cut_off};
use crate::device::encode;
use crate::device::transport::Transport;
use io_uring::squeue::Entry128;
use io_uring::{IoUring, cqueue, opcode, types};
use rustix::fd::AsRawFd;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The slots that a queue starts with, and adds when fewer than half as many are free.
const SLOTS_STEP: usize = 32;
const _: () = assert!(SLOTS_MAX.is_multiple_of(SLOTS_STEP), "the last step ends at the limit");
/// The size of the submission queue.
const SUBMISSIONS: u32 = 64;
/// A queue frees its slots' memory after it was idle for this long.
const TRIM_DELAY: Duration = Duration::from_secs(1);
/// The user data of the wait for replies. Other commands carry their slot.
const REPLIES: u64 = u64::MAX;
/// The ids of probes start here, far above those that the kernel assigns.
const PROBE_IDS: u64 = 1 << 62;
/// `FUTEX2_SIZE_U32` and `FUTEX_BITSET_MATCH_ANY`.
const FUTEX_SIZE: u32 = 2;
const FUTEX_MASK: u64 = u32::MAX as u64;

/// Relay threads that wait for the end of the negotiation. Dropping this ends them.
#[derive(Debug)]
pub struct Relay {
    threads: Vec<(mpsc::Sender<()>, mpsc::Receiver<io::Result<()>>)>,
}

impl Relay {
    /// Does everything that may fail before the kernel commits to rings. A thread calls `failed` if it must stop later
    /// although the mount exists.
    ///
    /// # Errors
    /// If io_uring is unavailable or forbidden.
    pub fn prepare(device: Channel, rings: &Rings, failed: fn()) -> io::Result<Self> {
        host::probe(device.descriptor())?;
        let (device, mut threads) = (Arc::new(device), Vec::new());
        for queue in rings.queues() {
            let ((start, started), (report, reports)) = (mpsc::channel(), mpsc::channel());
            let device = device.clone();
            std::thread::Builder::new().name(format!("relay-{}", queue.cpu())).spawn(move || {
                if let Some(mut pump) = Pump::start(queue.clone(), device.clone(), &started, &report) {
                    let error = pump.run();
                    if !is_end_of_mount(&error, &device) {
                        tracing::error!(%error, "an io_uring queue has failed; unmounting. Mount without io_uring");
                        failed();
                    }
                }
                queue.close();
            })?;
            threads.push((start, reports));
        }
        let relay = Self { threads };
        relay.reports().map(|()| relay)
    }

    /// Registers the queues. The threads then run until the mount ends.
    ///
    /// # Errors
    /// If the kernel refuses a queue. It then keeps using `/dev/fuse`.
    pub fn start(self) -> io::Result<()> {
        self.threads.iter().for_each(|(start, _)| _ = start.send(()));
        self.reports()
    }

    fn reports(&self) -> io::Result<()> {
        self.threads.iter().try_for_each(|(_, reports)| reports.recv().map_err(io::Error::other)?)
    }
}

fn is_end_of_mount(error: &io::Error, device: &Channel) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) || is_cut_off(device.descriptor())
}

/// The state of one relay thread.
struct Pump {
    ring: IoUring<Entry128, cqueue::Entry>,
    queue: Queue,
    device: Arc<Channel>,
    /// Slots that the worker has.
    delivered: Vec<usize>,
    /// Slots that hold a probe.
    probes: Vec<usize>,
    probes_sent: u64,
    /// Slots that were answered since the last trim.
    used: BTreeSet<usize>,
    /// A wait for replies is submitted.
    is_listening: bool,
}

impl Pump {
    /// Creates the ring, and registers it when told to. Reports the outcome of both steps.
    fn start(
        queue: Queue,
        device: Arc<Channel>,
        started: &mpsc::Receiver<()>,
        report: &mpsc::Sender<io::Result<()>>,
    ) -> Option<Self> {
        let reported = |outcome: io::Result<Self>| match outcome {
            Ok(pump) => report.send(Ok(())).ok().map(|()| pump),
            Err(error) => report.send(Err(error)).ok().and(None),
        };
        let mut pump = reported(Self::new(queue, device))?;
        started.recv().ok()?;
        reported(pump.add_slots().and_then(|()| pump.reap(&[])).map(|_| pump))
    }

    fn new(queue: Queue, device: Arc<Channel>) -> io::Result<Self> {
        host::pin(queue.cpu())?;
        let ring =
            IoUring::builder().setup_single_issuer().setup_defer_taskrun().setup_submit_all().build(SUBMISSIONS)?;
        let (delivered, probes, used) = (Vec::new(), Vec::new(), BTreeSet::new());
        Ok(Self { ring, queue, device, delivered, probes, probes_sent: 0, used, is_listening: false })
    }

    /// Relays until a command fails, as all do when the mount ends.
    fn run(&mut self) -> io::Error {
        loop {
            if let Err(error) = self.step() {
                return error;
            }
        }
    }

    fn step(&mut self) -> io::Result<()> {
        let replies = self.queue.replies().load(Ordering::SeqCst);
        let probes = std::mem::take(&mut self.probes);
        let mut due: Vec<(usize, u64)> = probes.iter().map(|slot| (*slot, self.queue.seal(*slot, 0, 0))).collect();
        self.delivered.retain(|slot| self.queue.collect(*slot).map(|unique| due.push((*slot, unique))).is_none());
        for (slot, unique) in due {
            self.used.insert(slot);
            self.push(&self.command(ring::COMMIT_AND_FETCH, slot, unique, &[]))?;
        }
        self.submit()?;
        self.queue.committed(replies);
        if !self.reap(&probes)? {
            let is_idle = self.sleep(replies)?;
            if !self.reap(&[])? && is_idle {
                self.trim();
            }
        }
        let slots = self.queue.slots();
        if slots - self.delivered.len() < SLOTS_STEP / 2 && slots < SLOTS_MAX {
            self.add_slots()?;
            self.probe();
        }
        Ok(())
    }

    /// Waits for a request, or for a reply after the first `replies`. Returns true if the time to trim came first.
    fn sleep(&mut self, replies: u32) -> io::Result<bool> {
        if !std::mem::replace(&mut self.is_listening, true) {
            let wait = opcode::FutexWait::new(self.queue.replies().as_ptr(), replies.into(), FUTEX_MASK, FUTEX_SIZE);
            self.push(&wait.build().user_data(REPLIES).into())?;
        }
        let delay = types::Timespec::from(TRIM_DELAY);
        let began = Instant::now();
        let waited = if self.used.is_empty() {
            self.ring.submit_and_wait(1)
        } else {
            self.ring.submitter().submit_with_args(1, &types::SubmitArgs::new().timespec(&delay))
        };
        match waited {
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ETIME | libc::EINTR)) => Err(error),
            // A call that has submitted something does not report its timeout.
            _ => Ok(began.elapsed() >= TRIM_DELAY),
        }
    }

    /// Handles the completions, and returns whether there were any. `probes` were answered by the last submission.
    fn reap(&mut self, probes: &[usize]) -> io::Result<bool> {
        let (before, mut any, mut has_backlog) = (self.delivered.len(), false, false);
        for completion in self.ring.completion() {
            any = true;
            match (completion.user_data(), -completion.result()) {
                (REPLIES, 0 | libc::EAGAIN) => self.is_listening = false,
                (slot, 0) => {
                    let slot = slot as usize;
                    has_backlog |= probes.contains(&slot);
                    match self.queue.header(slot).opcode {
                        op::NOTIFY_REPLY => self.probes.push(slot),
                        _ => self.delivered.push(slot),
                    }
                }
                (_, errno) => return Err(io::Error::from_raw_os_error(errno)),
            }
        }
        if has_backlog {
            self.probe();
        }
        if before < self.delivered.len() {
            self.queue.deliver(&self.delivered[before..]);
        }
        Ok(any)
    }

    /// Makes the kernel send a `NOTIFY_REPLY` to this CPU's queue. That takes a regular file, and lock waits name one.
    fn probe(&mut self) {
        self.probes_sent += 1;
        let unique = PROBE_IDS + 2 * self.probes_sent;
        let mut nodes = self.delivered.iter().map(|slot| self.queue.header(*slot).inode.0);
        let _ = nodes
            .any(|node| self.device.send_message(0, NOTIFY_RETRIEVE, &encode::retrieve(unique, node), &[]).is_ok());
    }

    fn add_slots(&mut self) -> io::Result<()> {
        let first = self.queue.slots();
        let buffers: Vec<[libc::iovec; 2]> = (0..SLOTS_STEP).map(|_| self.queue.add_slot()).collect();
        for (slot, buffers) in (first..).zip(&buffers) {
            self.push(&self.command(ring::REGISTER, slot, 0, buffers))?;
        }
        self.submit()
    }

    /// Frees the memory of the slots that hold no request. All completions must have been reaped.
    fn trim(&mut self) {
        for slot in std::mem::take(&mut self.used).into_iter().filter(|slot| !self.delivered.contains(slot)) {
            if let Err(error) = self.queue.trim(slot) {
                tracing::debug!(%error, "cannot free a request buffer");
            }
        }
    }

    /// Builds a command with a `struct fuse_uring_cmd_req`. `buffers` must live until it is submitted.
    fn command(&self, code: u32, slot: usize, unique: u64, buffers: &[libc::iovec]) -> Entry128 {
        /// The offset of `len` in `struct io_uring_sqe`, which the builder cannot set.
        const LENGTH_AT: usize = 24;
        let mut body = [0; 80];
        body[8..16].copy_from_slice(&unique.to_ne_bytes());
        body[16..18].copy_from_slice(&(self.queue.cpu() as u16).to_ne_bytes());
        let command = opcode::UringCmd80::new(types::Fd(self.device.descriptor().as_raw_fd()), code);
        let address = buffers.first().map(|first| std::ptr::from_ref(first) as u64);
        let mut entry = command.cmd(body).addr(address).build().user_data(slot as u64);
        // SAFETY: an entry is the kernel's struct, which has an aligned `u32` at this offset.
        unsafe { (&raw mut entry).byte_add(LENGTH_AT).cast::<u32>().write(buffers.len() as u32) };
        entry
    }

    fn push(&mut self, entry: &Entry128) -> io::Result<()> {
        if self.ring.submission().is_full() {
            self.submit()?;
        }
        // SAFETY: entries refer to the device and the queue's memory, which outlive the ring, and to lists of buffers,
        // which `add_slots` keeps until it has submitted them.
        unsafe { self.ring.submission().push(entry) }.map_err(io::Error::other)
    }

    fn submit(&mut self) -> io::Result<()> {
        while !self.ring.submission().is_empty() {
            self.ring.submit()?;
        }
        Ok(())
    }
}
