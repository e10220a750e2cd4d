//! A follower's haste to replace a leader whose process has exited.
//!
//! The follower forgets that leader, so that it grants pre-votes, and campaigns without waiting for its election
//! timeout. A false alarm deposes no leader, because followers that still hear it refuse the pre-vote.

use super::Replica;
use crate::machine::Machine;
use holdfast_types::ServerId;
use raft::INVALID_ID;
use raft::eraftpb::{Message, MessageType};

/// The ticks between the first campaigns of two voters. Simultaneous campaigns would split the vote.
const TURN_TICKS: u64 = 2;

/// The time after a leader's exit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Succession {
    /// That leader's term.
    term: u64,
    /// The tick at which this follower starts to campaign.
    turn: u64,
    /// The tick at which it goes back to its election timeout.
    end: u64,
}

impl<M: Machine> Replica<M> {
    /// A server's port is closed.
    pub(crate) fn server_exited(&mut self, server: ServerId) {
        if self.other_leader() != Some(server) {
            return;
        }
        let voters = self.members().voters;
        let ahead = voters.iter().filter(|voter| **voter != server.0 && **voter < self.config.id.0).count() as u64;
        let term = self.node.raft.term;
        let turn = self.ticks + ahead * TURN_TICKS;
        self.succession = Some(Succession { term, turn, end: self.ticks + self.node.raft.election_timeout() as u64 });
        self.node.raft.become_follower(term, INVALID_ID);
        self.draw_election();
        if self.is_campaign_due() {
            self.tick_raft();
        }
    }

    /// Whether a successor is expected within moments.
    pub(crate) fn awaits_successor(&self) -> bool {
        self.leader().is_none() && self.succession.is_some_and(|succession| self.ticks < succession.end)
    }

    /// Whether a message asks for a pre-vote that has crossed this server's own, and should give way to it.
    pub(super) fn outranks(&self, message: &Message) -> bool {
        let log = &self.node.raft.raft_log;
        message.get_msg_type() == MessageType::MsgRequestPreVote
            && self.is_campaign_due()
            && message.from > self.config.id.0
            && (message.log_term, message.index) <= (log.last_term(), log.last_index())
    }

    /// Advances Raft by one tick.
    pub(super) fn tick_raft(&mut self) {
        if self.is_campaign_due() {
            self.node.raft.election_elapsed = self.election_ticks;
        }
        self.gate.tick(&mut self.node.raft);
        self.draw_election();
    }

    /// The pre-vote is repeated at every tick until an election begins, because other voters may learn of the exit later.
    fn is_campaign_due(&self) -> bool {
        let is_due = |succession: Succession| self.ticks >= succession.turn && self.node.raft.term == succession.term;
        self.awaits_successor() && self.succession.is_some_and(is_due)
    }
}
