//! The workers of each disk. No disk shares any with another, and none runs under the core's lock.
//!
//! * One writer thread applies each group's changes in order. Those that arrive during a sync form the next batch, unless
//!   the [`WriteQueue`] holds them back. It reports to the core itself, so the reply needs no further hand-over.
//! * Reads never wait for a sync, and see every change that was reported done. They run on the event loop
//!   ([`read_task`]) if they can, and otherwise on reader threads ([`pool`]).
//! * A checkpoint's slow part runs on its own thread, and so does the punching of holes. The writer thread begins and
//!   ends them.

mod mailbox;
mod pool;
mod read_task;
mod reads;

pub(crate) use reads::Report;

use crate::chunk_store::{CheckpointJob, ChunkStore, DamageTotals, PunchJob, Reader, is_fatal};
use crate::clock::now;
use crate::medium::Medium;
use crate::metrics::{Metrics, add};
use crate::status::Vitals;
use holdfast_storage_core::local::{CommandTicket, LocalCommand, LocalError, LocalOp, LocalOutcome};
use holdfast_storage_core::write_queue::{Priority, WriteQueue};
use holdfast_storage_core::{Input, Leeway};
use holdfast_telemetry::trace::{Kind, Span, TraceContext};
use holdfast_types::limits::NODE_HEARTBEAT;
use holdfast_types::{DiskId, Incarnation, Instant};
use mailbox::Mailbox;
use pool::ReadPool;
use read_task::{ReadTask, Watchdog};
use reads::{ReadContext, ReadJob};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc::UnboundedSender;

pub(crate) type Store = ChunkStore<Medium>;

/// The age of an operation at which its disk counts as too slow for reads on the event loop.
pub(crate) const SLOW: Duration = Duration::from_millis(100);
/// How often an idle disk looks at its space and whether a checkpoint is due.
const CHORES: Duration = NODE_HEARTBEAT;
/// Interval between checkpoints of a dirty store. It bounds replay at a restart, and how long freed space is unused.
const CHECKPOINT_AFTER: Duration = Duration::from_secs(30);
/// The interval after much space was freed. It is at least `CHECKPOINT_SHARE` times as long as the last checkpoint took.
const CHECKPOINT_AFTER_FREE: Duration = Duration::from_millis(1500);
const CHECKPOINT_SHARE: u32 = 4;

type Punch = PunchJob<<Medium as holdfast_journal::Disk>::File>;

#[expect(
    clippy::large_enum_variant,
    reason = "nearly every job is an `Apply`, and a box would cost each an allocation"
)]
enum Job {
    Apply(Given, Priority),
    CheckpointRan(CheckpointJob<Medium>, Result<(), LocalError>),
    Punched(Punch, io::Result<()>),
    Stop,
}

/// A change that the core has given to the disk.
struct Given {
    ticket: CommandTicket,
    op: LocalOp,
    trace: TraceContext,
}

/// One disk, running.
pub(crate) struct Disk {
    pub id: DiskId,
    pub incarnation: Incarnation,
    pub vitals: Arc<Vitals>,
    changes: Arc<Mailbox<Job>>,
    reader: Reader<Medium>,
    read_task: Option<UnboundedSender<ReadJob>>,
    pool: Arc<ReadPool>,
    checks: Sender<ReadJob>,
}

/// The threads of all disks; joined at the end.
pub(crate) struct Threads {
    /// Weak, because jobs that are left in the mailbox of a closed disk hold its files.
    disks: Vec<(Weak<Mailbox<Job>>, JoinHandle<()>)>,
    readers: Vec<JoinHandle<()>>,
}

impl Disk {
    /// Another reader of its store.
    pub fn reader(&self) -> Reader<Medium> {
        self.reader.clone()
    }

    /// Ends the writer once its queue is empty. No change may follow. The readers end when the disk is dropped.
    pub fn stop(&self) {
        self.changes.send(Job::Stop);
    }

    /// Queues a command, whose outcome is reported later.
    pub fn start(&self, ticket: CommandTicket, command: LocalCommand, priority: Priority, trace: TraceContext) {
        // Sending fails only after the workers have ended, when the outcome is no longer needed.
        let job = match command {
            LocalCommand::Apply(op) => return self.changes.send(Job::Apply(Given { ticket, op, trace }, priority)),
            command => ReadJob { ticket, command, given: std::time::Instant::now() },
        };
        match &self.read_task {
            _ if matches!(job.command, LocalCommand::Check { .. }) => drop(self.checks.send(job)),
            Some(read_task) if job.length().is_some() => {
                read_task.send(job).unwrap_or_else(|unsent| self.pool.give(unsent.0, None))
            }
            _ => self.pool.give(job, None),
        }
    }
}

/// Starts the workers of all disks. `slow` is usually [`SLOW`]. Must be called within a tokio runtime.
pub(crate) fn start(
    stores: Vec<(DiskId, Store)>,
    report: &Report,
    metrics: &Arc<Metrics>,
    slow: Duration,
) -> io::Result<(Vec<Disk>, Threads)> {
    let watchdog = Watchdog::start(tokio::runtime::Handle::current())?;
    let mut disks = Vec::new();
    let mut threads = Threads { disks: Vec::new(), readers: Vec::new() };
    for (id, store) in stores {
        let changes = Mailbox::new();
        let vitals = Arc::new(Vitals { earlier_ends: store.earlier_ends(), ..Vitals::default() });
        if let Ok(space) = store.space() {
            // The first heartbeat needs these. The writer's first periodic check reports low space.
            vitals.set_space(&space);
        }
        vitals.damaged.store(store.reader().blocks_damaged() as u64, Ordering::Relaxed);
        let report = Arc::clone(report);
        let metrics = Arc::clone(metrics);
        let context = ReadContext {
            reader: store.reader(),
            vitals: Arc::clone(&vitals),
            report: Arc::clone(&report),
            metrics: Arc::clone(&metrics),
            slow,
        };
        let pool = Arc::new(ReadPool::start(id, &context, &mut threads.readers)?);
        let read_task = ReadTask::start(context.clone(), Arc::clone(&pool), watchdog.clone());
        let (checks, check_queue) = channel();
        let scrubber = std::thread::Builder::new().name(format!("scrub-{}", id.0));
        threads.readers.push(scrubber.spawn(move || serve_checks(check_queue, &context))?);
        disks.push(Disk {
            id,
            incarnation: store.incarnation(),
            vitals: Arc::clone(&vitals),
            changes: changes.clone(),
            reader: store.reader(),
            read_task,
            pool,
            checks,
        });
        let (punches, punch_queue) = channel();
        let puncher = std::thread::Builder::new().name(format!("punch-{}", id.0));
        let results = changes.clone();
        threads.readers.push(puncher.spawn(move || serve_punches(punch_queue, &results))?);
        let writer = WriterThread {
            id,
            store,
            vitals,
            report,
            metrics,
            jobs: changes.clone(),
            queue: WriteQueue::default(),
            checkpoint: None,
            last_checkpoint: now(),
            checkpoint_took: Duration::ZERO,
            punches,
            leeway: Leeway::Ample,
            damage: DamageTotals::default(),
        };
        let thread = std::thread::Builder::new().name(format!("disk-{}", id.0)).spawn(move || writer.run())?;
        threads.disks.push((Arc::downgrade(&changes), thread));
    }
    Ok((disks, threads))
}

impl Threads {
    /// Lets each disk finish its queue and take a last checkpoint, then joins the threads. Drop all [`Disk`]s first.
    pub fn join(self) {
        for jobs in self.disks.iter().filter_map(|(jobs, _)| jobs.upgrade()) {
            jobs.send(Job::Stop);
        }
        for thread in self.disks.into_iter().map(|(_, thread)| thread).chain(self.readers) {
            // A panic was logged where it happened.
            let _ = thread.join();
        }
    }
}

/// Runs one disk's checks serially on their own thread: no reader waits behind one, and at most 256 KiB is in flight.
fn serve_checks(queue: Receiver<ReadJob>, context: &ReadContext) {
    for job in queue {
        let result = context.reader.serve(&job.command);
        if let Ok(LocalOutcome::Checked { found: Some(found) }) = &result {
            add(&context.metrics.counters.scrub_bytes, found.bytes);
        }
        context.end(&job, result);
    }
}

/// Punches one disk's holes, until its writer has ended.
fn serve_punches(queue: Receiver<Punch>, results: &Arc<Mailbox<Job>>) {
    for job in queue {
        let result = job.run();
        results.send(Job::Punched(job, result));
    }
}

/// The changes that share one journal sync.
#[derive(Default)]
struct WriteBatch {
    ops: Vec<LocalOp>,
    /// The ticket and the trace of each operation.
    tickets: Vec<(CommandTicket, TraceContext)>,
    /// The bytes that the operations carry.
    bytes: usize,
    /// The disk space that they may take, in bytes.
    space: usize,
}

impl WriteBatch {
    fn extend(&mut self, changes: Vec<Given>) {
        for Given { ticket, op, trace } in changes {
            self.bytes += op.change.bytes();
            self.space += op.change.space();
            self.tickets.push((ticket, trace));
            self.ops.push(op);
        }
    }
}

/// A disk's writer thread.
struct WriterThread {
    id: DiskId,
    store: Store,
    vitals: Arc<Vitals>,
    report: Report,
    metrics: Arc<Metrics>,
    jobs: Arc<Mailbox<Job>>,
    queue: WriteQueue<Given>,
    checkpoint: Option<JoinHandle<()>>,
    last_checkpoint: Instant,
    checkpoint_took: Duration,
    punches: Sender<Punch>,
    /// What the core was last told.
    leeway: Leeway,
    /// The damage totals already added to the metrics.
    damage: DamageTotals,
}

impl WriterThread {
    fn run(mut self) {
        let mut chores_at = now();
        let mut unmeasured = 0;
        let mut stop = false;
        loop {
            let mut next = if self.queue.is_empty() { self.jobs.wait(CHORES) } else { self.jobs.take() };
            while let Some(job) = next {
                match job {
                    Job::Apply(given, priority) => self.enqueue(given, priority),
                    Job::CheckpointRan(job, result) => self.checkpoint_ran(&job, result),
                    Job::Punched(job, result) => self.punched(job, &result),
                    Job::Stop => stop = true,
                }
                next = self.jobs.take();
            }
            let mut batch = WriteBatch::default();
            batch.extend(self.queue.next_batch());
            if !batch.ops.is_empty() {
                self.apply(&mut batch);
            }
            // The heartbeat after a group's last mark must count it, or the status would be healthy for a moment.
            if batch.ops.iter().any(|op| op.change.gives_up()) {
                self.count_damage();
            }
            if stop && self.queue.is_empty() {
                return self.stop();
            }
            let due = now() >= chores_at;
            // A fast writer could use up a small disk's reserve between two rounds of chores.
            unmeasured += batch.space as u64;
            if due || unmeasured > self.vitals.reserve.load(Ordering::Relaxed) / 8 {
                unmeasured = 0;
                self.look_at_space();
            }
            if due {
                chores_at = now() + CHORES;
                self.count_damage();
                self.store.check_file_system();
                self.probe();
                self.tick();
                self.punch();
            }
            if self.checkpoint.is_none() && ((due && self.is_checkpoint_due()) || self.store.wants_checkpoint()) {
                self.begin_checkpoint();
            }
        }
    }

    fn enqueue(&mut self, given: Given, priority: Priority) {
        self.queue.push(given.op.group, priority, given.op.change.space(), given);
    }

    /// Takes the prompt changes that have arrived during a quantum. Other jobs wait until its batch is finished.
    fn latecomers(&mut self) -> Vec<Given> {
        while let Some(Job::Apply(given, priority)) = self.jobs.take_if(|job| matches!(job, Job::Apply(..))) {
            self.enqueue(given, priority);
        }
        self.queue.latecomers()
    }

    /// Makes a batch durable, and reports each operation's result to the core once: before the store has placed the batch
    /// if it can, and otherwise afterwards.
    fn apply(&mut self, batch: &mut WriteBatch) {
        self.vitals.busy_since.store(now().0, Ordering::Relaxed);
        let begun = std::time::Instant::now();
        let open = self.store.begin_batch(&batch.ops);
        let mut joined_after = None;
        if self.queue.is_quantum() && self.store.write_large() {
            joined_after = Some(begun.elapsed());
            batch.extend(self.latecomers());
        }
        let WriteBatch { ref ops, ref tickets, bytes, .. } = *batch;
        let id = self.id;
        let vitals = self.vitals.clone();
        let metrics = self.metrics.clone();
        let report = self.report.clone();
        let report_results = |results: Vec<Result<(), LocalError>>| {
            let took = begun.elapsed();
            metrics.stage("batch", took);
            for (_, trace) in tickets {
                let mut span = Span::child(*trace, Kind::Internal, "disk_sync");
                span.during(begun..begun + took).number("holdfast.disk", id.0.into());
                span.number("holdfast.batch.changes", ops.len() as u64).number("holdfast.batch.bytes", bytes as u64);
            }
            vitals.writes.lock().add_sized(now(), took, bytes);
            let failures = results.iter().filter(|result| result.is_err()).count();
            add(&metrics.counters.batches, 1);
            add(&metrics.counters.changes, (ops.len() - failures) as u64);
            add(&metrics.counters.write_bytes, bytes as u64);
            add(&metrics.counters.local_failures, failures as u64);
            let results = results.into_iter().map(|result| result.map(|()| LocalOutcome::Applied));
            report(
                tickets.iter().zip(results).map(|(&(ticket, _), result)| Input::LocalDone { ticket, result }).collect(),
            );
        };
        let mut is_reported = false;
        let results = self.store.finish_batch(open, ops, &mut || {
            is_reported = true;
            report_results(vec![Ok(()); ops.len()]);
        });
        self.vitals.changed_to.store(self.store.changed_to(), Ordering::Relaxed);
        let quantum = self.queue.on_stored(begun.elapsed(), joined_after);
        if results.contains(&Err(LocalError::NoSpace)) {
            self.look_at_space();
        }
        self.vitals.busy_since.store(0, Ordering::Relaxed);
        if results.contains(&Err(LocalError::Failed)) {
            self.tell_fault();
        }
        if !is_reported {
            report_results(results);
        }
        if let Some(bytes) = quantum {
            report(vec![Input::Quantum { disk: id, bytes }]);
        }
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
            let found = now.found - before.found;
            let repaired = now.repaired - before.repaired;
            add(&self.metrics.counters.blocks_damaged, found);
            add(&self.metrics.counters.blocks_repaired, repaired);
            tracing::warn!(disk = %self.id, found, repaired, "damaged blocks found; check the disk if this recurs");
        }
    }

    fn look_at_space(&mut self) {
        match self.store.space() {
            Ok(space) => {
                self.vitals.set_space(&space);
                self.vitals.failure.look(&space);
                let leeway = Leeway::of(space.free, space.low_bytes);
                if leeway != self.leeway {
                    self.leeway = leeway;
                    tracing::warn!(disk = %self.id, free = space.free, ?leeway, "free disk space crossed the low-space threshold");
                    (self.report)(vec![Input::Space { disk: self.id, leeway }]);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.store.give_up(error.to_string()),
            Err(error) if is_fatal(&error) => self.store.give_up(format!("the file system: {error}")),
            Err(error) => tracing::warn!(disk = %self.id, %error, "cannot read the disk's free space"),
        }
        if self.store.fault().is_some() {
            self.tell_fault();
        }
    }

    /// Measures an idle disk that was slow when last used.
    fn probe(&mut self) {
        let write = self.vitals.writes.lock().wants_probe(now());
        let read = {
            let reads = self.vitals.reads.lock();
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
            self.vitals.writes.lock().add(now(), begun.elapsed());
        }
        let begun = std::time::Instant::now();
        let found = wrote.and_then(|_| if read { self.store.probe_read() } else { Ok(false) });
        if found == Ok(true) {
            self.vitals.reads.lock().gauge.add(now(), begun.elapsed());
        }
        self.vitals.busy_since.store(0, Ordering::Relaxed);
        if found.is_err() {
            self.tell_fault();
        }
    }

    /// The store writes to its index now, and changes wait behind that.
    fn tick(&mut self) {
        self.vitals.busy_since.store(now().0, Ordering::Relaxed);
        self.store.tick();
        self.vitals.busy_since.store(0, Ordering::Relaxed);
        if self.store.fault().is_some() {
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
            jobs.send(Job::CheckpointRan(job, result));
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
            let reason = error.to_fault().reason;
            tracing::error!(disk = self.id.0, reason, "the disk could not be closed cleanly");
        }
    }
}

#[cfg(test)]
mod tests;
