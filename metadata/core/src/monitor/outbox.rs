//! The events that this server has noted or received, until its replica of shard 0 lists them.
//!
//! Events wait here without a quorum and before the upgrade is finalized. A restart loses them, but not their log lines.

use super::draft::{Draft, server};
use crate::cluster::events::{EVENTS_MAX, EventList, FindingKey, REFUSAL, is_transition};
use holdfast_types::prng::mix;
use holdfast_types::{ServerId, Timestamp};
use holdfast_wire::credential::Role;
use holdfast_wire::events::ClusterEvent;
use holdfast_wire::extensions::Extensions;
use std::collections::{BTreeSet, VecDeque};

/// The most events in one command or message.
const BATCH_MAX: usize = 256;
/// Longer texts are cut, because hosts and paths have no limit of their own.
const TEXT_BYTES_MAX: usize = 600;

/// The unrecorded events, oldest first.
#[derive(Debug)]
pub(super) struct Outbox {
    me: ServerId,
    /// The last id issued. It starts at a random value, so that ids differ between servers and restarts.
    id: u64,
    events: VecDeque<ClusterEvent>,
}

impl Outbox {
    pub(super) fn new(me: ServerId, seed: u64) -> Self {
        Self { me, id: mix(seed), events: VecDeque::new() }
    }

    /// Completes a draft and queues the event.
    pub(super) fn note(&mut self, draft: Draft, now: Timestamp) -> ClusterEvent {
        self.id = mix(self.id.wrapping_add(now.as_nanos() as u64));
        let event = ClusterEvent {
            id: self.id,
            at: draft.at.unwrap_or(now),
            code: draft.code,
            subject: draft.subject,
            phase: draft.phase,
            severity: draft.severity,
            message: cut(draft.message),
            cause: cut(draft.cause),
            actor: draft.actor.unwrap_or_else(|| server(Role::Metadata, self.me.0)),
            extensions: Extensions::default(),
        };
        self.push(event.clone());
        event
    }

    /// Queues another server's events, which it repeats until they are recorded.
    pub(super) fn adopt(&mut self, events: Vec<ClusterEvent>, list: &EventList) {
        let queued: BTreeSet<u64> = self.events.iter().map(|event| event.id).collect();
        let new = events.into_iter().filter(|event| !queued.contains(&event.id) && !list.has(event.id));
        for event in new {
            self.push(event);
        }
    }

    fn push(&mut self, event: ClusterEvent) {
        if self.events.len() == EVENTS_MAX {
            let oldest_refusal = self.events.iter().position(|event| event.code == REFUSAL);
            self.events.remove(oldest_refusal.unwrap_or(0));
        }
        self.events.push_back(event);
    }

    /// Drops the events that are recorded.
    pub(super) fn confirm(&mut self, list: &EventList) {
        self.events.retain(|event| !list.has(event.id));
    }

    /// Drops the starts and ends of findings, because the next leader makes its own assessment.
    pub(super) fn drop_transitions(&mut self) {
        self.events.retain(|event| !is_transition(event));
    }

    /// The findings whose start or end is not recorded yet.
    pub(super) fn transitions(&self) -> BTreeSet<FindingKey> {
        let transitions = self.events.iter().filter(|event| is_transition(event));
        transitions.map(|event| (event.code.clone(), event.subject.clone())).collect()
    }

    /// The oldest events, if there are any.
    pub(super) fn batch(&self) -> Option<Vec<ClusterEvent>> {
        (!self.events.is_empty()).then(|| self.events.iter().take(BATCH_MAX).cloned().collect())
    }

    pub(super) fn all(&self) -> Vec<ClusterEvent> {
        self.events.iter().cloned().collect()
    }
}

pub(super) fn cut(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        let end = (0..=TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
        text.replace_range(end.., "...");
        text.shrink_to_fit();
    }
    text
}
