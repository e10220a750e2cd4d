//! Notices that this server has no leader. No leader can report that, so every server does.

use super::draft::Draft;
use crate::api::ticks;
use crate::clock::Clock;
use crate::health::{Code, server_subject};
use holdfast_types::{ServerId, Timestamp, readable};
use holdfast_wire::events::Phase;
use holdfast_wire::health::{CLUSTER, Finding};
use std::time::Duration;

/// How long an election or a start may take before the quorum counts as lost.
const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(4));

/// This server's view of the quorum.
#[derive(Debug, Default)]
pub(super) struct Quorum {
    /// The tick and time since which a shard has had no leader.
    leaderless: Option<(u64, Timestamp)>,
    finding: Option<Finding>,
}

impl Quorum {
    /// Takes the state at a tick. Returns an event if the quorum is lost or back.
    pub(super) fn tick(&mut self, me: ServerId, has_leaders: bool, clock: Clock) -> Option<Draft> {
        if has_leaders {
            let (_, since) = self.leaderless.take()?;
            self.finding.take()?;
            let lasted = readable::seconds(u64::try_from(clock.stamp().seconds - since.seconds).unwrap_or(0));
            let message = format!("{} has a quorum again after {lasted}", server_subject(me));
            return Some(Draft {
                phase: Phase::Ended,
                ..Draft::new(Code::NoQuorum.name(), CLUSTER, message, "a leader is elected")
            });
        }
        let (tick, since) = *self.leaderless.get_or_insert((clock.ticks(), clock.stamp()));
        if self.finding.is_some() || clock.ticks() < tick + PATIENCE_TICKS {
            return None;
        }
        let summary = format!("no quorum: {} has no leader", server_subject(me));
        let draft = Draft::new(
            Code::NoQuorum.name(),
            CLUSTER,
            &summary,
            "a majority of the servers is down, cut off or waiting",
        );
        let action = "See which metadata servers are down: holdfast admin status";
        self.finding = Some(Finding { since: Some(since), ..Code::NoQuorum.finding(CLUSTER, summary, action) });
        Some(Draft { phase: Phase::Started, severity: Code::NoQuorum.severity(), at: Some(since), ..draft })
    }

    /// The finding, while the quorum is lost.
    pub(super) fn finding(&self) -> Option<&Finding> {
        self.finding.as_ref()
    }
}
