//! `holdfast events`: lists failures, recoveries, takeovers and administrative changes.
//!
//! Every metadata server holds the list, so it can be read without a quorum.

use crate::clock::date;
use crate::common::ask_all;
use crate::output::{Output, write_line};
use anyhow::{Result, bail};
use holdfast_args::EventOptions;
use holdfast_client::Cluster;
use holdfast_types::escape;
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::events::{ClusterEvent, Phase};
use holdfast_wire::health::Severity;
use serde::Serialize;
use std::collections::{BTreeSet, VecDeque};
use std::process::ExitCode;
use std::time::Duration;

/// The pause between the polls of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The ids that a reader remembers: more than all servers together hold.
const IDS_MAX: usize = 1 << 16;

/// One entry of `events --json`, documented in docs/reference/monitoring.md. Fields may only be added.
#[derive(Clone, Serialize)]
pub struct EventReport {
    /// The position in the replicated list; `None` while only one server holds the event.
    pub(crate) sequence: Option<u64>,
    /// RFC 3339, in UTC.
    pub(crate) time: String,
    pub(crate) code: String,
    pub(crate) subject: String,
    pub(crate) phase: Phase,
    pub(crate) severity: Severity,
    pub(crate) message: String,
    pub(crate) cause: String,
    pub(crate) actor: String,
}

impl EventReport {
    fn new(sequence: Option<u64>, event: ClusterEvent) -> Self {
        let ClusterEvent { at, code, subject, phase, severity, message, cause, actor, .. } = event;
        Self { sequence, time: date(at), code, subject, phase, severity, message, cause, actor: actor.to_string() }
    }

    fn line(&self) -> String {
        let Self { time, code, message, cause, actor, .. } = self;
        let level: &str = if self.phase == Phase::Ended { "ended" } else { self.severity.into() };
        escape::line(&format!("{time}  {level:<11}  {code:<26}  {message} ({cause}; by {actor})")).into_owned()
    }
}

/// Reads the cluster's events, each once.
#[derive(Default)]
pub struct EventReader {
    /// The last position read.
    after: u64,
    /// The ids of the last events read, and their order. An event is listed again once it has a position.
    seen: BTreeSet<u64>,
    order: VecDeque<u64>,
}

impl EventReader {
    /// The events since the last call, in the order in which they were recorded. The first call returns all.
    pub async fn next(&mut self, cluster: &Cluster) -> Result<Vec<EventReport>> {
        let is_complete = |answer: &AdminAnswer| matches!(answer, AdminAnswer::Events(page) if page.complete);
        let answers = ask_all(cluster, AdminRequest::Events { after: self.after }, is_complete).await;
        let mut recorded = Vec::new();
        let mut pending = Vec::new();
        for answer in answers.require("events")? {
            let AdminAnswer::Events(page) = answer else { bail!("a metadata server sent an unexpected response") };
            recorded.extend(page.recorded);
            pending.extend(page.pending);
        }
        recorded.sort_by_key(|(position, _)| *position);
        recorded.dedup_by_key(|(position, _)| *position);
        pending.sort_by_key(|event| event.at);
        self.after = recorded.last().map_or(self.after, |(position, _)| *position);
        recorded.retain(|(_, event)| self.is_new(event.id));
        pending.retain(|event| self.is_new(event.id));
        let recorded = recorded.into_iter().map(|(position, event)| EventReport::new(Some(position), event));
        Ok(recorded.chain(pending.into_iter().map(|event| EventReport::new(None, event))).collect())
    }

    fn is_new(&mut self, id: u64) -> bool {
        let is_new = self.seen.insert(id);
        self.order.extend(is_new.then_some(id));
        if self.order.len() > IDS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.seen.remove(&oldest);
        }
        is_new
    }
}

/// Prints the last events and, with `--follow`, each new one. JSON is then one object per line.
pub async fn run(cluster: &Cluster, options: EventOptions, output: Output) -> Result<ExitCode> {
    let mut reader = EventReader::default();
    let mut events = reader.next(cluster).await?;
    events.drain(..events.len().saturating_sub(options.last.unwrap_or(usize::MAX)));
    if !options.follow {
        output.print(&events, events.iter().map(EventReport::line).collect::<Vec<_>>().join("\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut is_failing = false;
    loop {
        for event in events {
            if !write_line(&if output.json { serde_json::to_string(&event)? } else { event.line() })? {
                return Ok(ExitCode::SUCCESS);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let polled = reader.next(cluster).await;
        if let Err(error) = &polled
            && !is_failing
        {
            eprintln!("holdfast: {error}; still trying");
        }
        is_failing = polled.is_err();
        events = polled.unwrap_or_default();
    }
}
