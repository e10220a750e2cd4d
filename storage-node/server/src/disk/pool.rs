//! One disk's reader threads, for the commands that may block. A hung disk holds only its own.
//!
//! A thread keeps many small reads in flight if the disk can ([`ReadRound`]).

use super::reads::{ReadContext, ReadJob};
use crate::chunk_store::{Attempt, Later, Reader};
use crate::clock::now;
use crate::medium::Medium;
use holdfast_storage_core::local::LocalOutcome;
use holdfast_types::DiskId;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

/// Enough to keep a disk and two cores busy.
const THREADS: usize = 4;

/// A job, with its plan if it was tried already.
struct Queued {
    job: ReadJob,
    later: Option<Later<Medium>>,
}

/// The threads end once this is dropped and their queue is empty.
pub(super) struct ReadPool(Arc<Queue>);

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Queued>,
    is_closed: bool,
}

impl ReadPool {
    /// Starts the threads, and adds them to `threads`.
    pub fn start(disk: DiskId, context: &ReadContext, threads: &mut Vec<JoinHandle<()>>) -> io::Result<Self> {
        let pool = Self(Arc::default());
        for n in 0..THREADS {
            let queue = Arc::clone(&pool.0);
            let context = context.clone();
            let thread = std::thread::Builder::new().name(format!("read-{}-{n}", disk.0));
            threads.push(thread.spawn(move || serve(&queue, &context))?);
        }
        Ok(pool)
    }

    /// Queues a job, and wakes at most one thread.
    pub fn give(&self, job: ReadJob, later: Option<Later<Medium>>) {
        self.0.state.lock().jobs.push_back(Queued { job, later });
        self.0.changed.notify_one();
    }
}

impl Drop for ReadPool {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Queue {
    fn wait(&self) -> Option<Queued> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.jobs.is_empty() && !state.is_closed);
        state.jobs.pop_front()
    }
}

fn serve(queue: &Queue, context: &ReadContext) {
    while let Some(first) = queue.wait() {
        let mut round = ReadRound::default();
        let mut next = Some(first);
        while let Some(queued) = next {
            round.take(queued, context);
            next = if round.wants_more(context) { queue.state.lock().jobs.pop_front() } else { None };
        }
        round.carry_out(context);
    }
}

/// Reads that one thread took together. Cached ones are answered at once, and the rest are in flight together.
#[derive(Default)]
struct ReadRound {
    taken: usize,
    jobs: Vec<ReadJob>,
    later: Vec<Later<Medium>>,
}

impl ReadRound {
    fn take(&mut self, Queued { job, later }: Queued, context: &ReadContext) {
        self.taken += 1;
        match later.map_or_else(|| context.reader.attempt(&job.command), Attempt::Later) {
            Attempt::Done(result) => context.end(&job, result),
            Attempt::Later(later) => {
                self.jobs.push(job);
                self.later.push(later);
            }
        }
    }

    fn wants_more(&self, context: &ReadContext) -> bool {
        self.later.last().is_some_and(Later::is_batched) && self.taken < context.reader.reads_at_once()
    }

    fn carry_out(self, context: &ReadContext) {
        let since = now();
        let begun = std::time::Instant::now();
        for _ in &self.jobs {
            context.vitals.reads.lock().begin(since);
        }
        let mut bytes = 0;
        Reader::serve_later(self.later, &mut |index, result| {
            let mut reads = context.vitals.reads.lock();
            reads.end(since);
            if let Ok(LocalOutcome::Data { bytes: read, .. } | LocalOutcome::Stamped { bytes: read, .. }) = &result {
                bytes += read.len();
                reads.gauge.add_sized(now(), begun.elapsed(), bytes);
            }
            drop(reads);
            context.end(&self.jobs[index], result);
        });
    }
}
