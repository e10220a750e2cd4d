//! One disk's reads on the event loop. Their task runs on the thread of the connection that woke it.
//!
//! ```text
//! read ── rows cached? ──▶ io_uring ── at once, or a completion wakes the task ──▶ verified ──▶ reported
//!             │               ├── none, or full ── bytes cached? ── yes ───────────────▲
//!             └── no ─────────┴── failed or a mismatch ──┴── no ──▶ reader threads
//! ```
//!
//! One system call starts all reads of a round.
//!
//! The task makes only calls that should not wait, but the kernel may still wait for a file's block map or a full
//! device queue. So:
//! * It runs outside the core's lock, and only if the runtime has another worker.
//! * It leaves a slow disk to the reader threads.
//! * The [`Watchdog`] makes another worker take over the sockets and timers.
//! * A blocked worker cannot complete the reads that it started for other disks. Reader threads repeat those.

use super::pool::ReadPool;
use super::reads::{ReadContext, ReadJob};
use crate::chunk_store::{Attempt, Later};
use crate::clock::now;
use crate::medium::Medium;
use crate::metrics::add;
use holdfast_journal::{Buffer, ReadId, ReadRing};
use holdfast_storage_core::Input;
use holdfast_types::Instant;
use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::Sleep;

/// Most reads and bytes in one round. Copying and verifying them takes about half a millisecond.
const ROUND_READS_MAX: usize = 64;
const ROUND_BYTES_MAX: usize = 2 << 20;
/// If it takes this long to start a round's reads, the kernel has waited for the disk.
const START_BLOCKED: Duration = Duration::from_millis(10);
/// How long a disk counts as slow after a round that reached [`ReadContext::slow`].
const PAUSE: Duration = Duration::from_secs(2);
/// A read on the ring is repeated at this age. A rotating disk works through a full ring in less time.
const OVERDUE: Duration = Duration::from_secs(2);
/// The watchdog's period: a tenth of the time after which a silent node counts as dead.
const WATCH: Duration = Duration::from_millis(250);

/// Wakes a worker of the runtime soon after each round. A worker that blocks may have been the one that polled the
/// sockets and timers, and tokio hands that job on only when another one wakes up.
#[derive(Clone)]
pub(super) struct Watchdog(SyncSender<()>);

impl Watchdog {
    /// Starts its thread, which ends after the last clone is dropped.
    pub fn start(runtime: Handle) -> io::Result<Self> {
        let (arm, armed) = sync_channel(1);
        std::thread::Builder::new().name("watchdog".into()).spawn(move || {
            for () in armed {
                std::thread::sleep(WATCH);
                drop(runtime.spawn(async {}));
            }
        })?;
        Ok(Self(arm))
    }

    fn arm(&self) {
        // If the channel is full, a wake-up is still to come.
        let _ = self.0.try_send(());
    }
}

/// A read on the ring.
struct InFlight {
    job: ReadJob,
    later: Later<Medium>,
    since: Instant,
    /// Its bytes, and those that were in flight before it.
    queued_bytes: usize,
}

/// The state of the task.
pub(super) struct ReadTask {
    queue: UnboundedReceiver<ReadJob>,
    context: ReadContext,
    ring: Option<ReadRing>,
    in_flight: BTreeMap<ReadId, InFlight>,
    bytes_in_flight: usize,
    paused_until: Instant,
    /// Fires no later than the oldest read in flight is overdue.
    timer: Pin<Box<Sleep>>,
    watchdog: Watchdog,
    /// Dropped last, so that the reader threads end only after the task has released the store.
    pool: Arc<ReadPool>,
}

impl ReadTask {
    /// Starts the task, which ends after the returned queue is dropped. Returns `None` if the runtime has one worker.
    /// Must be called within a tokio runtime.
    pub fn start(context: ReadContext, pool: Arc<ReadPool>, watchdog: Watchdog) -> Option<UnboundedSender<ReadJob>> {
        if Handle::current().metrics().num_workers() < 2 {
            return None;
        }
        let (jobs, queue) = unbounded_channel();
        let mut reads = Self::new(queue, context, pool, watchdog);
        tokio::spawn(std::future::poll_fn(move |task| reads.round(task)));
        Some(jobs)
    }

    fn new(queue: UnboundedReceiver<ReadJob>, context: ReadContext, pool: Arc<ReadPool>, watchdog: Watchdog) -> Self {
        let ring = context.reader.read_ring();
        let in_flight = BTreeMap::new();
        let paused_until = Instant(0);
        let timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        Self { queue, context, ring, in_flight, bytes_in_flight: 0, paused_until, timer, watchdog, pool }
    }

    /// Reporting comes last: a task that it wakes waits for this thread, and must not wait behind a disk.
    fn round(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let (jobs, is_closed) = self.take_jobs(task);
        let mut done = Vec::new();
        let earlier = self.in_flight.last_key_value().map(|(id, _)| *id);
        if !jobs.is_empty() {
            self.start_all(jobs, &mut done);
        }
        for (id, buffer) in self.ring.as_mut().map(|ring| ring.poll_completed(task)).unwrap_or_default() {
            done.extend(self.completed(id, buffer, Some(id) > earlier));
        }
        self.repeat_overdue(task);
        if !done.is_empty() {
            (self.context.report)(done);
        }
        if is_closed && self.in_flight.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns a round's jobs, and whether they are the last.
    fn take_jobs(&mut self, task: &mut Context<'_>) -> (Vec<ReadJob>, bool) {
        let mut jobs = Vec::new();
        let mut bytes = 0;
        while jobs.len() < ROUND_READS_MAX && bytes < ROUND_BYTES_MAX {
            match self.queue.poll_recv(task) {
                Poll::Ready(Some(job)) => {
                    bytes += job.length().unwrap_or(0);
                    jobs.push(job);
                }
                Poll::Ready(None) => return (jobs, true),
                Poll::Pending => return (jobs, false),
            }
        }
        task.waker().wake_by_ref();
        (jobs, false)
    }

    fn start_all(&mut self, jobs: Vec<ReadJob>, done: &mut Vec<Input>) {
        let begun = now();
        let oldest = self.context.vitals.reads.lock().oldest(begun).max(self.context.vitals.oldest());
        if oldest >= self.context.slow || begun < self.paused_until {
            for job in jobs {
                self.pool.give(job, None);
            }
            return;
        }
        self.watchdog.arm();
        // If the round hangs, heartbeats report a hung read.
        self.context.vitals.reads.lock().begin(begun);
        let (jobs, plans) = self.plan(jobs);
        let ids = self.ring.as_mut().map_or_else(|| vec![None; plans.len()], |ring| Later::start_all(&plans, ring));
        for ((job, later), id) in jobs.into_iter().zip(plans).zip(ids) {
            match id {
                Some(id) => self.started(id, job, later, begun),
                None => done.extend(self.read_cached(job, later)),
            }
        }
        self.context.vitals.reads.lock().end(begun);
        if now().since(begun) >= self.context.slow {
            self.paused_until = now() + PAUSE;
        }
    }

    /// Returns the jobs that need no wait for their plans, and gives the others to the reader threads.
    fn plan(&self, jobs: Vec<ReadJob>) -> (Vec<ReadJob>, Vec<Later<Medium>>) {
        let plan = |job: ReadJob| match self.context.reader.plan_without_waiting(&job.command) {
            Some(later) => Some((job, later)),
            None => {
                self.pool.give(job, None);
                None
            }
        };
        jobs.into_iter().filter_map(plan).unzip()
    }

    /// Ends a read that the ring has not taken, or gives it to the reader threads.
    fn read_cached(&self, job: ReadJob, later: Later<Medium>) -> Option<Input> {
        match later.try_cached() {
            Attempt::Done(result) => {
                add(&self.context.metrics.counters.reads_in_place, 1);
                Some(self.context.ended(&job, result))
            }
            Attempt::Later(later) => {
                self.pool.give(job, Some(later));
                None
            }
        }
    }

    fn started(&mut self, id: ReadId, job: ReadJob, later: Later<Medium>, since: Instant) {
        self.context.vitals.reads.lock().begin(since);
        self.bytes_in_flight += later.bytes();
        self.in_flight.insert(id, InFlight { job, later, since, queued_bytes: self.bytes_in_flight });
    }

    /// Gives the overdue reads to the reader threads. The ring keeps their buffers until the kernel is done with them.
    fn repeat_overdue(&mut self, task: &mut Context<'_>) {
        while let Some((&id, oldest)) = self.in_flight.first_key_value() {
            let left = OVERDUE.saturating_sub(now().since(oldest.since));
            if left.is_zero() {
                self.paused_until = now() + PAUSE;
                self.completed(id, None, false);
            } else if self.timer.as_mut().poll(task).is_ready() {
                self.timer.as_mut().reset(tokio::time::Instant::now() + left);
            } else {
                return;
            }
        }
    }

    /// Ends a read on the ring, unless it was overdue and has ended already. One that the page cache has answered
    /// ends in the round of its start, and says nothing of the disk.
    fn completed(&mut self, id: ReadId, buffer: Option<Buffer>, is_of_this_round: bool) -> Option<Input> {
        let InFlight { job, later, since, queued_bytes } = self.in_flight.remove(&id)?;
        self.bytes_in_flight -= later.bytes();
        let at = now();
        let was_cached = is_of_this_round && !later.is_direct();
        let mut reads = self.context.vitals.reads.lock();
        reads.end(since);
        if buffer.is_some() && (!was_cached || at.since(since) >= START_BLOCKED) {
            reads.gauge.add_sized(at, at.since(since), queued_bytes);
        }
        drop(reads);
        let verified = if was_cached { Later::verified_cached } else { Later::verified };
        let Some(outcome) = buffer.and_then(|buffer| verified(&later, buffer)) else {
            self.pool.give(job, Some(later));
            return None;
        };
        let counters = &self.context.metrics.counters;
        add(if was_cached { &counters.reads_in_place } else { &counters.ring_reads }, 1);
        Some(self.context.ended(&job, Ok(outcome)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::tests::{LIMIT, Running, read, store, write};
    use holdfast_journal::{Buffers, IoBackend, Part};
    use holdfast_storage_core::local::{CommandTicket, LocalOutcome};
    use holdfast_store::MemoryTable;
    use std::os::fd::AsFd;

    /// A read from an empty pipe stands for one whose worker is blocked.
    #[test]
    fn a_read_that_the_ring_does_not_complete_goes_to_the_reader_threads() {
        let directory = tempfile::tempdir().expect("a directory for the test");
        let running = Running::start(vec![store(directory.path(), IoBackend::IoUring, MemoryTable::new())], 2);
        assert!(running.all(vec![write(1, vec![7; 300_000])])[0].is_ok());
        let disk = &running.disks[0];
        let entered = running.runtime.enter();
        let context = ReadContext {
            reader: disk.reader(),
            vitals: Arc::clone(&disk.vitals),
            report: Arc::new(|inputs: Vec<Input>| assert!(inputs.is_empty(), "a reader thread reports it")),
            metrics: Arc::clone(&running.metrics),
            slow: LIMIT,
        };
        let watchdog = Watchdog::start(Handle::current()).expect("a thread");
        let mut reads = ReadTask::new(unbounded_channel().1, context, Arc::clone(&disk.pool), watchdog);
        drop(entered);
        let Some(ring) = reads.ring.as_mut() else { return };
        let (pipe, _writer) = io::pipe().expect("a pipe");
        let part = Part { file: pipe.as_fd(), offset: 0, within: 0..1 };
        let id = ring.start(vec![(Buffers::new(0).take(1), vec![part])])[0].expect("started");
        let job = ReadJob { ticket: CommandTicket(9), command: read(1, 300_000), given: std::time::Instant::now() };
        let Attempt::Later(later) = disk.reader.attempt(&job.command) else { panic!("a first large read is direct") };
        let since = Instant(now().0 - (OVERDUE * 9 / 10).as_nanos() as u64);
        reads.bytes_in_flight = later.bytes();
        reads.in_flight.insert(id, InFlight { job, later, since, queued_bytes: 0 });
        running.runtime.spawn(std::future::poll_fn(move |task| reads.round(task)));
        let ended = running.reports.recv_timeout(LIMIT).expect("it ends");
        let Input::LocalDone { result: Ok(LocalOutcome::Data { bytes, .. }), .. } = ended else { panic!("it failed") };
        assert!(bytes == vec![7u8; 300_000]);
        running.end();
    }
}
