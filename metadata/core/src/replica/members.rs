//! Raft membership changes: how a shard's leader moves from the current configuration to the requested one.
//!
//! ```text
//! (out) ──add──▶ learner ──snapshot, then entries; caught up──▶ voter
//! One joint step promotes the learner and may remove another voter.
//! ```
//! * Changes run one at a time. A change starts once the previous one is applied here and this leader has applied all
//!   entries of earlier terms.
//! * A server with an empty log starts from a snapshot, never from the first log entry, because only a snapshot carries
//!   the configuration.
//! * A change is complete only once an entry is committed that was appended after it took effect. A server
//!   applies a change when it knows that it is committed, and stores that knowledge only with its next entry. Until
//!   then, a power cut undoes the change.
//! * A leader that must leave hands over leadership first.

use super::Replica;
use crate::machine::Machine;
use crate::tables::members::MembersRow;
use holdfast_types::ServerId;
use raft::ProgressState;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Message, MessageType};
use std::collections::BTreeSet;

/// A server counts as reachable for this many ticks (one second) after its last message.
const HEARD_TICKS: u64 = 20;
/// A learner that lacks at most this many entries has caught up.
const CAUGHT_UP: u64 = 64;

/// A requested change of a shard's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// The first server becomes a voter. The second, if any, leaves in the same step.
    In(ServerId, Option<ServerId>),
    /// The server follows the log, as a learner unless it votes already.
    Member(ServerId),
    /// The server becomes a learner if it votes.
    NoVote(ServerId),
    /// The server leaves the configuration.
    Out(ServerId),
}

/// Whether a server is a voter or learner, in either half of a joint configuration.
pub(crate) fn is_member(state: &ConfState, server: ServerId) -> bool {
    [&state.voters, &state.learners, &state.voters_outgoing, &state.learners_next]
        .iter()
        .any(|list| list.contains(&server.0))
}

impl<M: Machine> Replica<M> {
    /// The configuration as applied here.
    pub(crate) fn members(&self) -> MembersRow {
        MembersRow::of(self.node.store().members())
    }

    /// Three copies of the same configuration: the one that raft uses, the one in its store, and the one in the table.
    #[cfg(test)]
    pub(crate) fn members_everywhere(&self) -> [MembersRow; 3] {
        let raft = self.node.raft.prs().conf().to_conf_state();
        let table =
            super::members_of(self.shard, &*self.table, &self.config).expect("this server encoded the row itself");
        [MembersRow::of(&raft), self.members(), MembersRow::of(&table)]
    }

    /// Whether the requested membership is in effect, as far as this server has applied the log.
    pub(crate) fn is_as_wanted(&self, wanted: Wanted) -> bool {
        let state = self.node.store().members();
        if !state.voters_outgoing.is_empty() {
            return false;
        }
        match wanted {
            Wanted::In(server, other) => {
                state.voters.contains(&server.0) && other.is_none_or(|other| !is_member(state, other))
            }
            Wanted::Member(server) => is_member(state, server),
            Wanted::NoVote(server) => !state.voters.contains(&server.0),
            Wanted::Out(server) => !is_member(state, server),
        }
    }

    /// Whether this server leads, has applied all entries of earlier terms, and has no configuration change in flight.
    fn knows_its_members(&self) -> bool {
        self.is_ready_to_lead() && !self.node.raft.has_pending_conf()
    }

    /// Whether this server leads, and a majority would still know the current configuration after a power cut.
    pub(crate) fn are_members_durable(&self) -> bool {
        self.knows_its_members() && self.applied.index.0 > self.last_when_members_changed
    }

    /// Whether a server takes part, as far as this server has applied.
    pub(crate) fn has_member(&self, server: ServerId) -> bool {
        is_member(self.node.store().members(), server)
    }

    /// The voters that this leader has heard from recently, including itself.
    pub(crate) fn voters_heard(&self) -> Vec<ServerId> {
        self.node.store().conf_state().voters.into_iter().filter(|id| self.hears(*id)).map(ServerId).collect()
    }

    pub(crate) fn hears(&self, id: u64) -> bool {
        id == self.config.id.0 || self.heard.get(&id).is_some_and(|tick| self.ticks < tick + HEARD_TICKS)
    }

    /// Takes the next step towards the requested membership, if one is due and this server leads.
    pub(crate) fn drive_members(&mut self, wanted: &[(ServerId, Wanted)]) {
        if wanted.is_empty() || !self.knows_its_members() || self.node.raft.lead_transferee.is_some() {
            return;
        }
        let state = self.node.store().conf_state();
        if !state.voters_outgoing.is_empty() {
            // Leave the joint configuration. Raft does that automatically unless the leader changed meanwhile.
            return self.propose_members(Vec::new());
        }
        if !state.voters.contains(&self.config.id.0) {
            // This server was elected while it was being removed, and can no longer propose anything.
            return self.hand_over();
        }
        for (_, goal) in wanted.iter().filter(|(_, goal)| !self.is_as_wanted(*goal)) {
            if let Some(changes) = self.next_changes(&state, *goal) {
                if changes.iter().any(|(change, id)| *change != ConfChangeType::AddNode && *id == self.config.id) {
                    // A sole voter goes on to the goals that give it a successor.
                    if state.voters.len() == 1 {
                        continue;
                    }
                    return self.hand_over();
                }
                // Check again: the check at request time is old, and was made in the other shard.
                if self.leaves_a_majority(&state, &changes) {
                    return self.propose_members(changes);
                }
            }
        }
        if self.node.raft.raft_log.last_index() == self.last_when_members_changed {
            // An idle shard has no later entry of its own. If Raft refuses this one, a later call retries.
            let _ = self.node.propose(Vec::new(), Vec::new());
        }
    }

    /// Whether a majority of the voters that remain after these changes is reachable.
    fn leaves_a_majority(&self, state: &ConfState, changes: &[(ConfChangeType, ServerId)]) -> bool {
        let mut voters: BTreeSet<u64> = state.voters.iter().copied().collect();
        for (kind, server) in changes {
            match kind {
                ConfChangeType::AddNode => drop(voters.insert(server.0)),
                ConfChangeType::RemoveNode | ConfChangeType::AddLearnerNode => drop(voters.remove(&server.0)),
            }
        }
        voters.iter().filter(|id| self.hears(**id)).count() * 2 > voters.len()
    }

    fn next_changes(&self, state: &ConfState, goal: Wanted) -> Option<Vec<(ConfChangeType, ServerId)>> {
        let leaves = |server| (ConfChangeType::RemoveNode, server);
        match goal {
            Wanted::Out(server) => Some(vec![leaves(server)]),
            Wanted::In(server, other) if state.voters.contains(&server.0) => other.map(|other| vec![leaves(other)]),
            Wanted::In(server, other) if state.learners.contains(&server.0) => {
                let last = self.node.raft.raft_log.committed;
                let progress = self.node.raft.prs().get(server.0)?;
                let follows = progress.state == ProgressState::Replicate && progress.matched + CAUGHT_UP >= last;
                // After a snapshot, Raft probes a learner until the next entry, which an idle shard never has.
                let ready = progress.recent_active && (follows || progress.matched >= last);
                // A sole voter stays until its successor votes, so that it has a voter to transfer leadership to.
                let goes = other.filter(|other| is_member(state, *other) && state.voters != [other.0]);
                ready.then(|| std::iter::once((ConfChangeType::AddNode, server)).chain(goes.map(leaves)).collect())
            }
            Wanted::In(server, _) | Wanted::Member(server) | Wanted::NoVote(server) => {
                Some(vec![(ConfChangeType::AddLearnerNode, server)])
            }
        }
    }

    fn propose_members(&mut self, changes: Vec<(ConfChangeType, ServerId)>) {
        let mut change = ConfChangeV2::default();
        for (kind, server) in changes {
            let mut single = ConfChangeSingle { node_id: server.0, ..ConfChangeSingle::default() };
            single.set_change_type(kind);
            change.changes.push(single);
        }
        // Raft refuses the proposal if too much is uncommitted. A later `drive_members` retries.
        let _ = self.node.propose_conf_change(Vec::new(), change);
    }

    /// Transfers leadership to the voter with the longest log. Does nothing if this server does not lead or no other
    /// voter is reachable.
    pub(crate) fn hand_over(&mut self) {
        if !self.is_leader() || self.node.raft.lead_transferee.is_some() {
            return;
        }
        let me = self.config.id.0;
        let state = self.node.store().conf_state();
        let raft = &self.node.raft;
        let others = raft
            .prs()
            .iter()
            // Do not use Raft's `recent_active`: Raft clears it for all peers at once at every election timeout.
            .filter(|(id, _)| **id != me && state.voters.contains(id) && self.hears(**id));
        if let Some((next, _)) = others.max_by_key(|(id, progress)| (progress.matched, u64::MAX - **id)) {
            let next = *next;
            self.node.transfer_leader(next);
        }
    }

    /// Ends this leader's term, also if it is the only voter. An election follows.
    pub(crate) fn step_down(&mut self) {
        if self.is_leader() {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
            self.draw_election();
        }
    }

    /// Whether this message would start a learner at the log's first entry. If so, marks the learner as needing a
    /// snapshot, which the caller sends instead.
    pub(super) fn begins_a_learner(&mut self, message: &Message) -> bool {
        if message.get_msg_type() != MessageType::MsgAppend || message.index != 0 || self.applied.index.0 == 0 {
            return false;
        }
        let learners = &self.node.store().conf_state().learners;
        if !learners.contains(&message.to) {
            return false;
        }
        let applied = self.applied.index.0;
        if let Some(progress) = self.node.raft.mut_prs().get_mut(message.to) {
            progress.become_snapshot(applied);
        }
        true
    }
}
