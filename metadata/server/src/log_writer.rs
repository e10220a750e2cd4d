//! The thread that writes one shard's log, with group commit: it writes all queued jobs, syncs once, and confirms them.

use crate::log_store::{LogError, LogStore};
use crate::metrics::Metrics;
use holdfast_journal::disk::Disk;
use holdfast_metadata_core::{Input, LogPosition, LogRecord};
use holdfast_types::ShardId;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

/// A job for the thread. Jobs run in order.
pub enum Job {
    /// Write records, then confirm the ticket.
    Append {
        /// Identifies the write in its confirmation.
        ticket: u64,
        /// What to write.
        records: Vec<LogRecord>,
        /// Confirm only once the records are durable.
        must_sync: bool,
    },
    /// Discard the entries up to this position.
    Cut(LogPosition),
}

/// Starts the thread. It exits after a final sync when the sender is dropped. `confirm` gets each outcome, and when
/// its sync ran.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn start<D: Disk>(
    shard: ShardId,
    log: LogStore<D>,
    metrics: Arc<Metrics>,
    confirm: impl Fn(Input, Option<Range<Instant>>) + Send + 'static,
) -> std::io::Result<(Sender<Job>, JoinHandle<()>)> {
    let (jobs, queue) = channel();
    let thread = std::thread::Builder::new()
        .name(format!("log-{}", shard.0))
        .spawn(move || write(shard, log, &queue, &metrics, &confirm))?;
    Ok((jobs, thread))
}

fn write<D: Disk>(
    shard: ShardId,
    mut log: LogStore<D>,
    queue: &Receiver<Job>,
    metrics: &Metrics,
    confirm: &impl Fn(Input, Option<Range<Instant>>),
) {
    while let Ok(first) = queue.recv() {
        let mut tickets = Vec::new();
        let mut must_sync = false;
        let begun = Instant::now();
        let result = std::iter::once(first).chain(queue.try_iter()).try_for_each(|job| match job {
            Job::Append { ticket, records, must_sync: durable } => {
                tickets.push(ticket);
                must_sync |= durable;
                log.append(&records)
            }
            Job::Cut(base) => {
                must_sync = true;
                log.cut(base)
            }
        });
        let appended = Instant::now();
        metrics.stage("log_append", appended - begun);
        let result = result.and_then(|()| if must_sync { log.sync() } else { Ok(()) });
        let sync = must_sync.then(|| appended..Instant::now());
        if let Some(sync) = &sync {
            metrics.stage("log_sync", sync.end - sync.start);
        }
        if let Err(error) = result {
            return fail(shard, &error, confirm);
        }
        for ticket in tickets {
            confirm(Input::Persisted { shard, ticket }, sync.clone());
        }
    }
    if let Err(error) = log.sync() {
        tracing::error!(%shard, %error, "the final sync of the log failed");
    }
}

fn fail(shard: ShardId, error: &LogError, confirm: &impl Fn(Input, Option<Range<Instant>>)) {
    tracing::error!(%shard, %error, "cannot write the log; this shard stops on this server");
    confirm(Input::PersistFailed { shard, fault: crate::disk::fault_of(error) }, None);
}
