//! The findings of a server about itself. No leader can make them, so every server does.
//!
//! A halt, an ignored setting and data on a volume last until the server restarts, so each is a single event without an end.

use super::draft::Draft;
use crate::api::ticks;
use crate::clock::Clock;
use crate::health::{self, Code, server_subject};
use holdfast_types::{ServerId, Timestamp, readable};
use holdfast_wire::events::Phase;
use holdfast_wire::health::{CLUSTER, Finding};
use std::time::Duration;

/// How long an election or a start may take before it is a finding.
const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(4));

/// A server's state at one tick.
pub(crate) enum Condition {
    /// A shard has halted, for this reason.
    Halted(String),
    /// Both shards work.
    Running {
        /// Whether both have a leader.
        has_leaders: bool,
        /// What the server waits for before it votes.
        waiting: Option<String>,
    },
}

/// What this server finds wrong with itself.
#[derive(Debug)]
pub(super) struct Own {
    me: ServerId,
    leaderless: Lasting,
    waiting: Lasting,
    halted: Option<Finding>,
    settings: Option<Finding>,
    on_volume: Option<Finding>,
    /// Why its copy on a data disk is behind.
    copy_obstacle: Option<String>,
    copy: Lasting,
}

impl Own {
    pub(super) fn new(me: ServerId) -> Self {
        Self {
            me,
            leaderless: Lasting::default(),
            waiting: Lasting::default(),
            halted: None,
            settings: None,
            on_volume: None,
            copy_obstacle: None,
            copy: Lasting::default(),
        }
    }

    /// Takes the state at a tick. Returns the events of the findings that have started or ended.
    pub(super) fn tick(&mut self, condition: Condition, clock: Clock) -> Vec<Draft> {
        let me = self.me;
        match condition {
            Condition::Halted(_) if self.halted.is_some() => Vec::new(),
            // A halted replica learns of no leader, whatever the others do, so the other findings stay as they are.
            Condition::Halted(reason) => {
                let finding = health::halted(me, &server_subject(me), &reason);
                vec![until_restart(&mut self.halted, finding, "it cannot write or apply its log", clock)]
            }
            Condition::Running { has_leaders, waiting } => {
                let quorum = if has_leaders {
                    self.leaderless.end(me, "has a quorum again", "a leader is elected", clock)
                } else {
                    let summary = format!("no quorum: {} has no leader", server_subject(me));
                    let action = "See which metadata servers are down: holdfast status";
                    let finding = Code::NoQuorum.finding(CLUSTER, summary, action);
                    self.leaderless.hold(finding, "a majority of the servers is down, cut off or waiting", clock)
                };
                let admission = match waiting {
                    None => self.waiting.end(me, "votes again", "it has compared its history and caught up", clock),
                    Some(reason) => self.waiting.hold(health::waiting(me, &reason), "it has started", clock),
                };
                // Release 0.5.0 does not know this code, and would apply a start as that of a finding of the leader.
                let copy = self.tick_copy(clock).map(|draft| Draft { phase: Phase::Once, ..draft });
                admission.into_iter().chain(quorum).chain(copy).collect()
            }
        }
    }

    fn tick_copy(&mut self, clock: Clock) -> Option<Draft> {
        let Some(reason) = &self.copy_obstacle else {
            return self.copy.end(self.me, "has a current copy on a data disk again", "it has written it", clock);
        };
        let subject = server_subject(self.me);
        let summary = format!("{subject} has no current copy of the metadata on a data disk: {reason}");
        let action = "It goes on by itself once a data disk of its host works and has room.";
        self.copy.hold(Code::MetadataCopyBehind.finding(subject, summary, action), "it cannot write it in time", clock)
    }

    /// Takes why this server's copy on a data disk is behind, if it is.
    pub(super) fn note_copy(&mut self, reason: Option<String>) {
        self.copy_obstacle = reason;
    }

    /// Takes the settings that have no effect, one sentence for each.
    pub(super) fn ignore_settings(&mut self, notices: &[String], clock: Clock) -> Draft {
        let subject = server_subject(self.me);
        let summary = format!("{subject}: {}", notices.join("; "));
        let finding = Code::SettingIgnored.finding(subject, summary, "Correct its config.toml, and restart it.");
        until_restart(&mut self.settings, finding, "config.toml was edited", clock)
    }

    /// Takes the name of the Holdfast volume that stores this server's data.
    pub(super) fn note_volume(&mut self, volume: &str, clock: Clock) -> Draft {
        let subject = server_subject(self.me);
        let summary = format!("{subject} has its data on the Holdfast volume {volume:?}");
        let action = "Replace it with a server on a real disk, while the cluster is healthy.";
        until_restart(
            &mut self.on_volume,
            Code::MetadataOnVolume.finding(subject, summary, action),
            "it has started",
            clock,
        )
    }

    /// The current findings, with their start times.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let all = [&self.leaderless.finding, &self.waiting.finding, &self.halted, &self.settings, &self.on_volume];
        all.into_iter().flatten().chain(&self.copy.finding).cloned().collect()
    }
}

/// A condition that becomes a finding once it has lasted for `PATIENCE_TICKS`.
#[derive(Debug, Default)]
struct Lasting {
    /// The tick and time since which the condition holds.
    since: Option<(u64, Timestamp)>,
    finding: Option<Finding>,
}

impl Lasting {
    /// The condition holds. Returns an event if the finding starts now.
    fn hold(&mut self, finding: Finding, cause: &str, clock: Clock) -> Option<Draft> {
        let (tick, since) = *self.since.get_or_insert((clock.ticks(), clock.stamp()));
        if clock.ticks() < tick + PATIENCE_TICKS {
            return None;
        }
        let is_new = self.finding.is_none();
        let finding = self.finding.insert(Finding { since: Some(since), ..finding });
        is_new.then(|| Draft { phase: Phase::Started, ..event(finding, cause) })
    }

    /// The condition does not hold. Returns an event if the finding ends now.
    fn end(&mut self, me: ServerId, what: &str, cause: &str, clock: Clock) -> Option<Draft> {
        let (_, since) = self.since.take()?;
        let finding = self.finding.take()?;
        let lasted = readable::seconds(u64::try_from(clock.stamp().seconds - since.seconds).unwrap_or(0));
        let message = format!("{} {what} after {lasted}", server_subject(me));
        Some(Draft { phase: Phase::Ended, ..Draft::new(&finding.code, finding.subject.as_str(), message, cause) })
    }
}

/// Keeps a finding that starts now, and returns its only event.
fn until_restart(slot: &mut Option<Finding>, finding: Finding, cause: &str, clock: Clock) -> Draft {
    event(slot.insert(Finding { since: Some(clock.stamp()), ..finding }), cause)
}

fn event(finding: &Finding, cause: &str) -> Draft {
    let draft = Draft::new(&finding.code, &finding.subject, &finding.summary, cause);
    Draft { severity: finding.severity, at: finding.since, ..draft }
}
