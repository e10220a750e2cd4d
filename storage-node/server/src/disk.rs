//! The disk threads: one writer per disk, which commits changes in batches, and a few readers shared by all disks.
//!
//! * Changes are applied in order. Those that arrive during a sync form the next batch.
//! * Reads never wait for a sync, and see every change that was reported done. A small cached read is answered on the
//!   caller's thread. A reader thread keeps many uncached reads in flight if the disk can ([`ReadRound`]).
//! * A checkpoint's slow part runs on its own thread, and so does the punching of holes. The writer thread begins and
//!   ends them.

use crate::chunk_store::{Attempt, CheckpointJob, ChunkStore, DamageTotals, Later, PunchJob, Reader};
use crate::clock::now;
use crate::medium::Medium;
use crate::metrics::{Metrics, add};
use crate::status::{Vitals, lock};
use holdfast_storage_core::Input;
use holdfast_storage_core::local::{LocalCommand, LocalError, LocalOp, LocalOutcome, Ticket};
use holdfast_telemetry::trace::{Kind, Span, TraceContext};
use holdfast_types::limits::NODE_HEARTBEAT;
use holdfast_types::{DiskId, Incarnation, Instant};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError, TryLockError};
use std::thread::JoinHandle;
use std::time::Duration;

pub(crate) type Store = ChunkStore<Medium>;
/// Where outcomes go: the owner's queue.
pub(crate) type Report = Arc<dyn Fn(Vec<Input>) + Send + Sync>;

/// Most changes and bytes in one batch. A batch of this size takes a few milliseconds.
const BATCH_OPS_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 16 << 20;
/// How often an idle disk looks at its space and whether a checkpoint is due.
const CHORES: Duration = NODE_HEARTBEAT;
/// Interval between checkpoints of a dirty store. It bounds replay at a restart, and how long freed space is unused.
const CHECKPOINT_AFTER: Duration = Duration::from_secs(30);
/// The interval after much space was freed. It is at least `CHECKPOINT_SHARE` times as long as the last checkpoint took.
const CHECKPOINT_AFTER_FREE: Duration = Duration::from_millis(1500);
const CHECKPOINT_SHARE: u32 = 4;
/// Reader threads: enough to keep a disk and two cores busy.
const READERS: usize = 3;

type Punch = PunchJob<<Medium as holdfast_journal::Disk>::File>;

enum Job {
    Apply(Ticket, LocalOp, TraceContext),
    CheckpointRan(CheckpointJob<Medium>, Result<(), LocalError>),
    Punched(Punch, io::Result<()>),
    Stop,
}

struct ReadJob {
    reader: Reader<Medium>,
    vitals: Arc<Vitals>,
    ticket: Ticket,
    command: LocalCommand,
    given: std::time::Instant,
    /// Set if the read was tried on the caller's thread, and its bytes were not in memory.
    later: Option<Later<Medium>>,
}

/// One disk, running.
pub(crate) struct Disk {
    pub id: DiskId,
    pub incarnation: Incarnation,
    pub vitals: Arc<Vitals>,
    changes: Sender<Job>,
    reader: Reader<Medium>,
    reads: Sender<ReadJob>,
    checks: Sender<ReadJob>,
    in_place: InPlace,
    report: Report,
    metrics: Arc<Metrics>,
}

/// Decides whether small reads are tried on the caller's thread. A try never waits for data, but may unpredictably wait
/// for index rows. A slow try therefore suspends tries for `PAUSE`, so an index that exceeds memory costs the caller
/// one wait per pause, not one per read.
#[derive(Debug, Default)]
struct InPlace {
    /// No tries before this time, in nanoseconds of the node's clock.
    not_before: AtomicU64,
}

impl InPlace {
    /// Larger reads cost more to verify than to hand over to a thread.
    const BYTES_MAX: u32 = 64 << 10;
    /// A longer try has waited for the disk. About five times the cost of a cached read.
    const TRY_MAX: Duration = Duration::from_micros(250);
    const PAUSE: Duration = Duration::from_millis(100);

    fn wants(&self, command: &LocalCommand) -> bool {
        let command = if let LocalCommand::Through { command, .. } = command { command.as_ref() } else { command };
        matches!(command, LocalCommand::Read { length, .. } if *length <= Self::BYTES_MAX)
            && now().0 >= self.not_before.load(Ordering::Relaxed)
    }

    fn took(&self, took: Duration) {
        if took > Self::TRY_MAX {
            self.not_before.store((now() + Self::PAUSE).0, Ordering::Relaxed);
        }
    }
}

/// The threads of all disks; joined at the end.
pub(crate) struct Threads {
    disks: Vec<(Sender<Job>, JoinHandle<()>)>,
    readers: Vec<JoinHandle<()>>,
}

impl Disk {
    /// Another reader of its store.
    pub fn reader(&self) -> Reader<Medium> {
        self.reader.clone()
    }

    /// Starts a command; its outcome is reported, perhaps before this returns.
    pub fn start(&self, ticket: Ticket, command: LocalCommand, trace: TraceContext) {
        // Sending fails only after the threads have ended, when the outcome is no longer needed.
        let command = match command {
            LocalCommand::Apply(op) => return drop(self.changes.send(Job::Apply(ticket, op, trace))),
            command => command,
        };
        let given = std::time::Instant::now();
        let mut later = None;
        if matches!(command, LocalCommand::Check { .. }) {
            let (reader, vitals) = (self.reader.clone(), Arc::clone(&self.vitals));
            let _ = self.checks.send(ReadJob { reader, vitals, ticket, command, given, later });
            return;
        }
        if self.in_place.wants(&command) {
            let attempt = self.reader.attempt(&command);
            self.in_place.took(given.elapsed());
            match attempt {
                Attempt::Done(result) => {
                    add(&self.metrics.counters.reads_in_place, 1);
                    return ended(&self.report, &self.metrics, given, (ticket, &command), result);
                }
                Attempt::Later(read) => later = Some(read),
            }
        }
        let (reader, vitals) = (self.reader.clone(), Arc::clone(&self.vitals));
        let _ = self.reads.send(ReadJob { reader, vitals, ticket, command, given, later });
    }
}

pub(crate) fn start(
    stores: Vec<(DiskId, Store)>,
    report: &Report,
    metrics: &Arc<Metrics>,
) -> io::Result<(Vec<Disk>, Threads)> {
    let (reads, queue) = channel();
    let queue = Arc::new(Mutex::new(queue));
    let (mut disks, mut threads) = (Vec::new(), Threads { disks: Vec::new(), readers: Vec::new() });
    for n in 0..READERS {
        let (queue, report, metrics) = (Arc::clone(&queue), Arc::clone(report), Arc::clone(metrics));
        let thread = std::thread::Builder::new().name(format!("read-{n}"));
        threads.readers.push(thread.spawn(move || serve_reads(&queue, &report, &metrics))?);
    }
    for (id, store) in stores {
        let (checks, queue) = channel();
        {
            let (report, metrics) = (Arc::clone(report), Arc::clone(metrics));
            let thread = std::thread::Builder::new().name(format!("scrub-{}", id.0));
            threads.readers.push(thread.spawn(move || serve_checks(&queue, &report, &metrics))?);
        }
        let (changes, queue) = channel();
        let vitals = Arc::new(Vitals::default());
        if let Ok(space) = store.space() {
            // The first heartbeat needs these. The writer's first periodic check reports low space.
            vitals.capacity.store(space.total, Ordering::Relaxed);
            vitals.free.store(space.free, Ordering::Relaxed);
            vitals.stored.store(space.stored, Ordering::Relaxed);
        }
        disks.push(Disk {
            id,
            incarnation: store.incarnation(),
            vitals: Arc::clone(&vitals),
            changes: changes.clone(),
            reader: store.reader(),
            reads: reads.clone(),
            checks,
            in_place: InPlace::default(),
            report: Arc::clone(report),
            metrics: Arc::clone(metrics),
        });
        let (report, metrics, jobs) = (Arc::clone(report), Arc::clone(metrics), changes.clone());
        let (punches, punch_queue) = channel();
        let puncher = std::thread::Builder::new().name(format!("punch-{}", id.0));
        let results = changes.clone();
        threads.readers.push(puncher.spawn(move || serve_punches(punch_queue, &results))?);
        let writer = Writer {
            id,
            store,
            vitals,
            report,
            metrics,
            jobs,
            checkpoint: None,
            last_checkpoint: now(),
            checkpoint_took: Duration::ZERO,
            punches,
            low: false,
            damage: DamageTotals::default(),
        };
        let thread = std::thread::Builder::new().name(format!("disk-{}", id.0)).spawn(move || writer.run(&queue))?;
        threads.disks.push((changes, thread));
    }
    Ok((disks, threads))
}

impl Threads {
    /// Lets each disk finish its queue and take a last checkpoint, then joins the threads. Drop all [`Disk`]s first.
    pub fn join(self) {
        for (jobs, _) in &self.disks {
            let _ = jobs.send(Job::Stop);
        }
        for thread in self.disks.into_iter().map(|(_, thread)| thread).chain(self.readers) {
            // A panic was logged where it happened.
            let _ = thread.join();
        }
    }
}

fn ended(
    report: &Report,
    metrics: &Metrics,
    given: std::time::Instant,
    (ticket, command): (Ticket, &LocalCommand),
    result: Result<LocalOutcome, LocalError>,
) {
    metrics.stage("local_read", given.elapsed());
    add(&metrics.counters.local_reads, 1);
    if let Err(error) = &result {
        add(&metrics.counters.local_failures, 1);
        tracing::warn!(%error, ?command, "local read failed");
    }
    report(vec![Input::LocalDone { ticket, result }]);
}

/// Runs one disk's checks serially on their own thread: no reader waits behind one, and at most 256 KiB is in flight.
fn serve_checks(queue: &Receiver<ReadJob>, report: &Report, metrics: &Metrics) {
    for ReadJob { reader, ticket, command, given, .. } in queue {
        let result = reader.serve(&command);
        if let Ok(LocalOutcome::Checked { found: Some(found) }) = &result {
            add(&metrics.counters.scrub_bytes, found.bytes);
        }
        ended(report, metrics, given, (ticket, &command), result);
    }
}

/// Punches one disk's holes, until its writer has ended.
fn serve_punches(queue: Receiver<Punch>, results: &Sender<Job>) {
    for job in queue {
        let result = job.run();
        let _ = results.send(Job::Punched(job, result));
    }
}

fn serve_reads(queue: &Mutex<Receiver<ReadJob>>, report: &Report, metrics: &Metrics) {
    loop {
        let first = queue.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok(first) = first else { return };
        let mut round = ReadRound::default();
        let mut next = Some(first);
        while let Some(job) = next {
            round.take(job, report, metrics);
            next = if round.wants_more() { try_next(queue) } else { None };
        }
        round.carry_out(report, metrics);
    }
}

/// Takes a queued read without blocking. If another thread holds the lock, it is waiting on an empty queue.
fn try_next(queue: &Mutex<Receiver<ReadJob>>) -> Option<ReadJob> {
    match queue.try_lock() {
        Ok(queue) => queue.try_recv().ok(),
        Err(TryLockError::Poisoned(queue)) => queue.into_inner().try_recv().ok(),
        Err(TryLockError::WouldBlock) => None,
    }
}

/// A read that waits for a disk.
struct Asked {
    ticket: Ticket,
    command: LocalCommand,
    given: std::time::Instant,
    vitals: Arc<Vitals>,
}

/// Reads that one thread took together. Cached ones are answered at once, and the rest are in flight together.
#[derive(Default)]
struct ReadRound {
    taken: usize,
    at_once: usize,
    asked: Vec<Asked>,
    later: Vec<Later<Medium>>,
}

impl ReadRound {
    fn take(&mut self, job: ReadJob, report: &Report, metrics: &Metrics) {
        let ReadJob { reader, vitals, ticket, command, given, later } = job;
        self.taken += 1;
        let attempt = later.map_or_else(|| reader.attempt(&command), Attempt::Later);
        match attempt {
            Attempt::Done(result) => ended(report, metrics, given, (ticket, &command), result),
            Attempt::Later(later) => {
                let at_once = reader.reads_at_once();
                self.at_once = if self.later.is_empty() { at_once } else { self.at_once.min(at_once) };
                self.asked.push(Asked { ticket, command, given, vitals });
                self.later.push(later);
            }
        }
    }

    fn wants_more(&self) -> bool {
        !self.later.is_empty() && self.taken < self.at_once
    }

    fn carry_out(self, report: &Report, metrics: &Metrics) {
        let (since, begun) = (now(), std::time::Instant::now());
        self.asked.iter().for_each(|asked| lock(&asked.vitals.reads).begin(since));
        let mut bytes = 0;
        Reader::serve_later(self.later, &mut |index, result| {
            let Asked { ticket, command, given, vitals } = &self.asked[index];
            let mut reads = lock(&vitals.reads);
            reads.end(since);
            if let Ok(LocalOutcome::Data { bytes: read, .. }) = &result {
                bytes += read.len();
                reads.gauge.add_sized(now(), begun.elapsed(), bytes);
            }
            drop(reads);
            ended(report, metrics, *given, (*ticket, command), result);
        });
    }
}

/// A disk's writer thread.
struct Writer {
    id: DiskId,
    store: Store,
    vitals: Arc<Vitals>,
    report: Report,
    metrics: Arc<Metrics>,
    /// Its own queue, for the checkpoint's thread.
    jobs: Sender<Job>,
    checkpoint: Option<JoinHandle<()>>,
    last_checkpoint: Instant,
    checkpoint_took: Duration,
    punches: Sender<Punch>,
    low: bool,
    /// The damage totals already added to the metrics.
    damage: DamageTotals,
}

impl Writer {
    fn run(mut self, queue: &Receiver<Job>) {
        let (mut chores_at, mut unmeasured) = (now(), 0);
        loop {
            let mut stop = false;
            let (mut tickets, mut ops, mut bytes, mut space) = (Vec::new(), Vec::new(), 0, 0);
            let mut next = match queue.recv_timeout(CHORES) {
                Ok(job) => Some(job),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            while let Some(job) = next {
                match job {
                    Job::Apply(ticket, op, trace) => {
                        bytes += op.change.bytes();
                        space += op.change.space();
                        tickets.push((ticket, trace));
                        ops.push(op);
                    }
                    Job::CheckpointRan(job, result) => self.checkpoint_ran(&job, result),
                    Job::Punched(job, result) => self.punched(job, &result),
                    Job::Stop => stop = true,
                }
                let full = ops.len() >= BATCH_OPS_MAX || space >= BATCH_BYTES_MAX;
                next = if full || stop { None } else { queue.try_recv().ok() };
            }
            if !ops.is_empty() {
                self.apply(&tickets, &ops, bytes);
            }
            if stop {
                return self.stop();
            }
            let due = now() >= chores_at;
            // A fast writer could use up a small disk's reserve between two rounds of chores.
            unmeasured += space as u64;
            if due || unmeasured > self.vitals.reserve.load(Ordering::Relaxed) / 8 {
                unmeasured = 0;
                self.look_at_space();
            }
            if due {
                chores_at = now() + CHORES;
                self.count_damage();
                self.probe();
                self.store.tick();
                self.punch();
            }
            if self.checkpoint.is_none() && ((due && self.is_checkpoint_due()) || self.store.wants_checkpoint()) {
                self.begin_checkpoint();
            }
        }
    }

    fn apply(&mut self, tickets: &[(Ticket, TraceContext)], ops: &[LocalOp], bytes: usize) {
        self.vitals.busy_since.store(now().0, Ordering::Relaxed);
        let begun = std::time::Instant::now();
        let results = self.store.apply(ops);
        if results.contains(&Err(LocalError::NoSpace)) {
            self.look_at_space();
        }
        let took = begun.elapsed();
        self.metrics.stage("batch", took);
        for (_, trace) in tickets {
            let mut span = Span::child(*trace, Kind::Internal, "disk_sync");
            span.during(begun..begun + took).number("holdfast.disk", self.id.0.into());
            span.number("holdfast.batch.changes", ops.len() as u64).number("holdfast.batch.bytes", bytes as u64);
        }
        lock(&self.vitals.writes).add_sized(now(), took, bytes);
        self.vitals.busy_since.store(0, Ordering::Relaxed);
        let failures = results.iter().filter(|result| result.is_err()).count();
        add(&self.metrics.counters.batches, 1);
        add(&self.metrics.counters.changes, (ops.len() - failures) as u64);
        add(&self.metrics.counters.write_bytes, bytes as u64);
        add(&self.metrics.counters.local_failures, failures as u64);
        if results.contains(&Err(LocalError::Failed)) {
            self.tell_fault();
        }
        let done = tickets.iter().zip(results);
        (self.report)(
            done.map(|(&(ticket, _), result)| Input::LocalDone {
                ticket,
                result: result.map(|()| LocalOutcome::Applied),
            })
            .collect(),
        );
    }

    fn tell_fault(&self) {
        self.vitals.failure.record(self.id, self.store.fault().unwrap_or_default(), self.store.space().ok());
        self.vitals.failed.store(true, Ordering::Relaxed);
    }

    fn count_damage(&mut self) {
        let now = self.store.reader().damage_totals();
        self.vitals.damaged.store(self.store.reader().blocks_damaged() as u64, Ordering::Relaxed);
        self.vitals.repaired.store(now.repaired, Ordering::Relaxed);
        let before = std::mem::replace(&mut self.damage, now);
        if now != before {
            let (found, repaired) = (now.found - before.found, now.repaired - before.repaired);
            add(&self.metrics.counters.blocks_damaged, found);
            add(&self.metrics.counters.blocks_repaired, repaired);
            tracing::warn!(disk = %self.id, found, repaired, "damaged blocks found; check the disk if this recurs");
        }
    }

    fn look_at_space(&mut self) {
        match self.store.space() {
            Ok(space) => {
                self.vitals.capacity.store(space.total, Ordering::Relaxed);
                self.vitals.free.store(space.free, Ordering::Relaxed);
                self.vitals.reserve.store(space.low_bytes, Ordering::Relaxed);
                self.vitals.stored.store(space.stored, Ordering::Relaxed);
                self.vitals.failure.look(&space);
                if space.low != self.low {
                    self.low = space.low;
                    tracing::warn!(disk = %self.id, free = space.free, low = space.low, "free disk space crossed the low-space threshold");
                    // A volume may have been deleted since the last heartbeat, so writers wait for the next one.
                    let presumed = space.low.then_some(Input::Reclaimable(true));
                    (self.report)(
                        presumed.into_iter().chain([Input::Space { disk: self.id, low: space.low }]).collect(),
                    );
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.store.give_up(error.to_string()),
            Err(error) => tracing::warn!(disk = %self.id, %error, "cannot read the disk's free space"),
        }
        if self.store.fault().is_some() {
            self.tell_fault();
        }
    }

    /// Measures an idle disk that was slow when last used.
    fn probe(&mut self) {
        let write = lock(&self.vitals.writes).wants_probe(now());
        let read = {
            let reads = lock(&self.vitals.reads);
            // A read in flight is measurement enough. If it hangs, a probe would hang this thread too.
            reads.under_way.is_empty() && reads.gauge.wants_probe(now())
        };
        if !(write || read) || self.store.fault().is_some() {
            return;
        }
        // Changes also wait behind the read probe.
        self.vitals.busy_since.store(now().0, Ordering::Relaxed);
        let begun = std::time::Instant::now();
        let wrote = if write { self.store.probe_write() } else { Ok(false) };
        if wrote == Ok(true) {
            lock(&self.vitals.writes).add(now(), begun.elapsed());
        }
        let begun = std::time::Instant::now();
        let found = wrote.and_then(|_| if read { self.store.probe_read() } else { Ok(false) });
        if found == Ok(true) {
            lock(&self.vitals.reads).gauge.add(now(), begun.elapsed());
        }
        self.vitals.busy_since.store(0, Ordering::Relaxed);
        if found.is_err() {
            self.tell_fault();
        }
    }

    fn punch(&mut self) {
        if let Some(job) = self.store.begin_punch() {
            // The thread ends only after this writer.
            let _ = self.punches.send(job);
        }
    }

    fn punched(&mut self, job: Punch, result: &io::Result<()>) {
        if let Err(error) = result {
            tracing::warn!(disk = %self.id, %error, "cannot return free space to the file system; this disk will reuse it");
        }
        self.store.end_punch(job, result);
        self.punch();
    }

    fn is_checkpoint_due(&self) -> bool {
        let age = now().since(self.last_checkpoint);
        let may_hurry = age >= CHECKPOINT_AFTER_FREE.max(self.checkpoint_took * CHECKPOINT_SHARE);
        (age > CHECKPOINT_AFTER && self.store.is_dirty()) || (may_hurry && self.store.has_freed_much())
    }

    fn begin_checkpoint(&mut self) {
        self.last_checkpoint = now();
        let job = self.store.begin_checkpoint();
        let jobs = self.jobs.clone();
        let thread = std::thread::Builder::new().name(format!("sync-{}", self.id.0)).spawn(move || {
            let result = job.run();
            let _ = jobs.send(Job::CheckpointRan(job, result));
        });
        match thread {
            Ok(thread) => self.checkpoint = Some(thread),
            // The next checkpoint covers this one's work.
            Err(error) => tracing::warn!(disk = %self.id, %error, "cannot start a checkpoint thread"),
        }
    }

    fn checkpoint_ran(&mut self, job: &CheckpointJob<Medium>, result: Result<(), LocalError>) {
        self.checkpoint = None;
        match result.and_then(|()| self.store.end_checkpoint(job)) {
            Ok(()) => {
                add(&self.metrics.counters.checkpoints, 1);
                self.checkpoint_took = now().since(self.last_checkpoint);
                self.metrics.stage("checkpoint", self.checkpoint_took);
                self.punch();
            }
            Err(_) => self.tell_fault(),
        }
    }

    fn stop(mut self) {
        if let Some(thread) = self.checkpoint.take() {
            let _ = thread.join();
        }
        // Without it the next start recovers as after a crash; nothing is lost.
        if self.store.fault().is_none()
            && let Err(error) = self.store.close()
        {
            let reason = format!("{error}{}", crate::chunk_store::cause(&error));
            tracing::error!(disk = self.id.0, reason, "the disk could not be closed cleanly");
        }
    }
}

#[cfg(test)]
mod tests;
