//! What all the paths of a disk's reads share: the job, and its accounting.

use crate::chunk_store::Reader;
use crate::medium::Medium;
use crate::metrics::{Metrics, add};
use crate::status::Vitals;
use holdfast_storage_core::Input;
use holdfast_storage_core::local::{CommandTicket, LocalCommand, LocalError, LocalOutcome};
use std::sync::Arc;

/// Where outcomes go: the owner's queue.
pub(crate) type Report = Arc<dyn Fn(Vec<Input>) + Send + Sync>;

/// A command that changes nothing.
pub(super) struct ReadJob {
    pub ticket: CommandTicket,
    pub command: LocalCommand,
    pub given: std::time::Instant,
}

impl ReadJob {
    /// The bytes that it asks for, if it is a `Read` or a `ReadUnless`.
    pub fn length(&self) -> Option<usize> {
        let command = match &self.command {
            LocalCommand::Through { command, .. } => command.as_ref(),
            command => command,
        };
        match command {
            LocalCommand::Read { length, .. } | LocalCommand::ReadUnless { length, .. } => Some(*length as usize),
            _ => None,
        }
    }
}

/// One disk's store and the destinations of its outcomes.
#[derive(Clone)]
pub(super) struct ReadContext {
    pub reader: Reader<Medium>,
    pub vitals: Arc<Vitals>,
    pub report: Report,
    pub metrics: Arc<Metrics>,
    /// While an operation is this old, the event loop leaves the disk to the reader threads.
    pub slow: std::time::Duration,
}

impl ReadContext {
    /// Counts a job that has ended. Returns the input to report.
    pub fn ended(&self, job: &ReadJob, result: Result<LocalOutcome, LocalError>) -> Input {
        self.metrics.stage("local_read", job.given.elapsed());
        add(&self.metrics.counters.local_reads, 1);
        if let Err(error) = &result {
            add(&self.metrics.counters.local_failures, 1);
            tracing::warn!(%error, command = ?job.command, "local read failed");
        }
        Input::LocalDone { ticket: job.ticket, result }
    }

    /// Counts and reports a job that has ended.
    pub fn end(&self, job: &ReadJob, result: Result<LocalOutcome, LocalError>) {
        (self.report)(vec![self.ended(job, result)]);
    }
}
