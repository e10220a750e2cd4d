//! Follows the leader's findings from one assessment to the next: their start times, and the events of their start and
//! end.
//!
//! A new leader continues the findings that are open in the replicated state. It neither starts them again nor ends
//! them before it has had time to find them itself.

use super::draft::Draft;
use crate::api::ticks;
use crate::clock::Clock;
use crate::cluster::events::FindingKey;
use crate::health::{Absence, Code, Observation, node_subject};
use holdfast_types::{Timestamp, readable};
use holdfast_wire::events::{ClusterEvent, Phase};
use holdfast_wire::health::{Finding, Severity};
use std::collections::BTreeMap;
use std::time::Duration;

/// A finding ends once it has been absent for this long, so that one that flaps does not flood the events.
const ABSENT_TICKS: u64 = ticks(Duration::from_secs(2));
/// How long a new leader may need to find a fault again. The slowest is a broken path to a node.
const REFIND_TICKS: u64 = ticks(Duration::from_secs(10));
/// How long after its own start a server holds findings back, because the rest of the cluster may be starting too.
const STARTING_TICKS: u64 = ticks(Duration::from_secs(5));
/// How long a finding about groups is held back. Any restart of a node degrades them for a moment.
const GROUPS_TICKS: u64 = ticks(Duration::from_secs(2));

#[derive(Debug)]
struct Tracked {
    since: Timestamp,
    summary: String,
    /// The tick at which its `Started` event is due; `None` once that exists.
    due: Option<u64>,
    /// The time of the first assessment without it.
    absent: Option<Clock>,
}

/// The findings of one leadership.
#[derive(Debug)]
pub(super) struct Tracker {
    began: u64,
    tracked: BTreeMap<FindingKey, Tracked>,
}

impl Tracker {
    pub(super) fn new(tick: u64) -> Self {
        Self { began: tick, tracked: BTreeMap::new() }
    }

    /// When a finding started, if it is being tracked.
    pub(super) fn since(&self, code: &str, subject: &str) -> Option<Timestamp> {
        self.tracked.get(&(code.to_owned(), subject.to_owned())).map(|tracked| tracked.since)
    }

    /// Whether a finding has had its `Started` event, and has not ended.
    pub(super) fn is_announced(&self, code: Code, subject: &str) -> bool {
        self.tracked.get(&(code.name().to_owned(), subject.to_owned())).is_some_and(|tracked| tracked.due.is_none())
    }

    /// Continues a finding that an earlier leader has started, unless it is being tracked.
    pub(super) fn adopt(&mut self, key: &FindingKey, start: &ClusterEvent) {
        if !self.tracked.contains_key(key) {
            let tracked = Tracked { since: start.at, summary: start.message.clone(), due: None, absent: None };
            self.tracked.insert(key.clone(), tracked);
        }
    }

    /// Takes an assessment, and returns the events of the findings that have started or ended.
    pub(super) fn update(&mut self, findings: &[Finding], seen: &Observation, clock: Clock) -> Vec<Draft> {
        let tick = clock.ticks();
        let now = clock.stamp();
        let mut drafts = Vec::new();
        for tracked in self.tracked.values_mut() {
            tracked.absent.get_or_insert(clock);
        }
        // A cause such as a dead node comes before its consequences, which are worse and so listed first.
        for finding in findings.iter().rev() {
            let of_groups = Code::GroupsDegraded.matches(finding) || Code::GroupsBlocked.matches(finding);
            let due = Some(STARTING_TICKS.max(tick + if of_groups { GROUPS_TICKS } else { 0 }));
            let new = || Tracked { since: now, summary: String::new(), due, absent: None };
            let tracked = self.tracked.entry((finding.code.clone(), finding.subject.clone())).or_insert_with(new);
            tracked.absent = None;
            tracked.summary.clone_from(&finding.summary);
            if tracked.due.take_if(|due| tick >= *due).is_some() {
                drafts.push(started(finding, seen, tracked.since));
            }
        }
        let may_be_overlooked = |code: &str| {
            tick < self.began + REFIND_TICKS
                && [Code::DiskSlow, Code::NodeRefused].iter().any(|slow| slow.name() == code)
        };
        self.tracked.retain(|key, tracked| {
            let is_over = |since: &Clock| tick >= since.ticks() + ABSENT_TICKS && !may_be_overlooked(&key.0);
            let Some(since) = tracked.absent.filter(is_over) else { return true };
            drafts.extend(tracked.due.is_none().then(|| ended(key, tracked, seen, since.stamp())));
            false
        });
        drafts
    }
}

fn started(finding: &Finding, seen: &Observation, at: Timestamp) -> Draft {
    let absence = || {
        let found = seen.absences.iter().find(|(node, _)| node_subject(**node) == finding.subject);
        found.map_or(Absence::Silent, |(_, absence)| *absence)
    };
    let code = Code::named(&finding.code);
    let is_planned = matches!(code, Some(Code::NodeDown)) && matches!(absence(), Absence::Stopped);
    let cause = match code {
        Some(Code::NodeDown) => absence().cause(),
        Some(Code::MetadataServerDown | Code::NoSpareMetadataServer) => "a server does not answer the leader",
        Some(Code::GroupsDegraded | Code::GroupsBlocked | Code::GroupsNeedRecovery) => "replicas are down or behind",
        Some(Code::DiskFailed | Code::DiskEmpty | Code::BlocksDamaged) => "reported by the node",
        Some(Code::DiskSlow) => "measured by the nodes",
        Some(Code::PoolFull | Code::PoolNearlyFull | Code::MetadataDiskLow | Code::MetadataFull) => "low free space",
        Some(Code::VolumeFull | Code::VolumeNearlyFull) => "usage has reached a threshold of its limit",
        _ => "found by the leader's health check",
    };
    let message =
        finding.summary.strip_suffix(cause).map_or(finding.summary.as_str(), |rest| rest.trim_end_matches(": "));
    let draft = Draft::new(&finding.code, &finding.subject, message, cause);
    let severity = if is_planned { Severity::Notice } else { finding.severity };
    Draft { phase: Phase::Started, severity, at: Some(at), ..draft }
}

fn ended(key: &FindingKey, tracked: &Tracked, seen: &Observation, at: Timestamp) -> Draft {
    let (code, subject) = key;
    let lasted = readable::seconds(u64::try_from(at.seconds - tracked.since.seconds).unwrap_or(0));
    let is_back = seen.status.storage.iter().any(|node| node.alive && node_subject(node.id) == *subject);
    let (message, cause) = if code == Code::NodeDown.name() && is_back {
        (format!("{subject} is back after {lasted}"), "its heartbeats arrive again")
    } else {
        (format!("ended after {lasted}: {}", tracked.summary), "the condition no longer holds")
    };
    Draft { phase: Phase::Ended, severity: Severity::Notice, at: Some(at), ..Draft::new(code, subject, message, cause) }
}
