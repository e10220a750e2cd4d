//! The replicated list of events, and the findings that they leave open.
//!
//! Invariants:
//! * The list holds at most [`EVENTS_MAX`] events, and no id twice. Those that a mount can cause at will displace
//!   at most [`PROVOKED_MAX`] others.
//! * A finding is open from its `Started` event until its `Ended` event, so its start time survives an election.

use crate::error::Applied;
use crate::health::Code;
use crate::tables::event::{self, EventRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_wire::events::{ClusterEvent, Phase};
use std::collections::{BTreeMap, BTreeSet};

/// The length of the list: enough for the fences of a thousand sessions. It takes about a megabyte.
pub(crate) const EVENTS_MAX: usize = 4096;

/// The code of a refusal's event.
pub(crate) const REFUSAL: &str = "permission_denied";
/// The codes of the events that a mount can cause at will.
const PROVOKED: [&str; 3] = [REFUSAL, "session_taken_over", "mount_resumed"];
/// How many of those a full list keeps.
const PROVOKED_MAX: usize = EVENTS_MAX / 4;

/// A finding's code and subject.
pub(crate) type FindingKey = (String, String);

/// The events in shard 0's state.
#[derive(Debug, Default)]
pub(crate) struct EventList {
    events: BTreeMap<u64, ClusterEvent>,
    ids: BTreeSet<u64>,
    open: BTreeMap<FindingKey, ClusterEvent>,
}

impl EventList {
    pub(super) fn load(view: &dyn View) -> Applied<Self> {
        let mut list = Self::default();
        for pair in view.range(KeyRange::prefix(vec![event::EVENT])) {
            let (key, value) = pair?;
            let EventRow(event) = decode(&key, &value)?;
            list.ids.insert(event.id);
            list.events.insert(number_at(&key, 0), event);
        }
        for pair in view.range(KeyRange::prefix(vec![event::FINDING])) {
            let (key, value) = pair?;
            let EventRow(event) = decode(&key, &value)?;
            list.open.insert(key_of(&event), event);
        }
        Ok(list)
    }

    /// Appends the events that the list does not have yet, and drops the oldest beyond its length.
    pub(super) fn record(&mut self, txn: &mut Txn<'_>, events: &[ClusterEvent]) {
        for event in events {
            if !self.ids.insert(event.id) {
                continue;
            }
            let position = self.events.last_key_value().map_or(1, |(last, _)| last + 1);
            let row = EventRow(event.clone());
            txn.put(event::key(position), &row);
            if is_transition(event) && event.phase == Phase::Started {
                txn.put(event::finding(&event.code, &event.subject), &row);
                self.open.insert(key_of(event), event.clone());
            } else if is_transition(event) {
                txn.remove(event::finding(&event.code, &event.subject));
                self.open.remove(&key_of(event));
            }
            self.events.insert(position, row.0);
            if self.events.len() > EVENTS_MAX
                && let Some((oldest, event)) = self.pop_oldest()
            {
                txn.remove(event::key(oldest));
                self.ids.remove(&event.id);
            }
        }
    }

    fn pop_oldest(&mut self) -> Option<(u64, ClusterEvent)> {
        let provoked = self.events.iter().filter(|(_, event)| PROVOKED.contains(&event.code.as_str()));
        let mut provoked = provoked.map(|(at, _)| *at);
        match provoked.next().filter(|_| provoked.count() >= PROVOKED_MAX) {
            Some(oldest) => self.events.remove_entry(&oldest),
            None => self.events.pop_first(),
        }
    }

    /// Whether the list has the event with this id.
    pub(crate) fn has(&self, id: u64) -> bool {
        self.ids.contains(&id)
    }

    /// The events after a position.
    pub(crate) fn after(&self, position: u64) -> Vec<(u64, ClusterEvent)> {
        self.events.range(position.saturating_add(1)..).map(|(at, event)| (*at, event.clone())).collect()
    }

    /// The event that started each open finding.
    pub(crate) fn open(&self) -> &BTreeMap<FindingKey, ClusterEvent> {
        &self.open
    }
}

/// Whether an event opens or closes a finding of the leader. Each server tracks its own findings.
pub(crate) fn is_transition(event: &ClusterEvent) -> bool {
    event.phase != Phase::Once && Code::OWN.iter().all(|own| event.code != own.name())
}

fn key_of(event: &ClusterEvent) -> FindingKey {
    (event.code.clone(), event.subject.clone())
}
