//! A follower's haste to replace a leader whose process has exited.
//!
//! The follower forgets that leader, so that it grants pre-votes, and campaigns without waiting for its election
//! timeout. A false alarm deposes no leader, because followers that still hear it refuse the pre-vote.

use super::log::LogStore;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, Raft};

/// The ticks between the first campaigns of two voters. Simultaneous campaigns would split the vote.
const STAGGER_TICKS: u64 = 2;

/// The time after a leader's exit. The default is over.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// That leader's term.
    term: u64,
    /// The tick at which this follower starts to campaign.
    start: u64,
    /// The tick at which it goes back to its election timeout.
    end: u64,
}

impl Succession {
    /// Makes a follower forget its leader.
    pub(super) fn begin(raft: &mut Raft<LogStore>, tick: u64) -> Self {
        let voters = raft.store().members().voters.iter();
        let ahead = voters.filter(|voter| **voter != raft.leader_id && **voter < raft.id).count() as u64;
        let term = raft.term;
        raft.become_follower(term, INVALID_ID);
        Self { term, start: tick + ahead * STAGGER_TICKS, end: tick + raft.election_timeout() as u64 }
    }

    /// Whether a successor is expected within moments.
    pub(super) fn is_awaited(&self, raft: &Raft<LogStore>, tick: u64) -> bool {
        raft.leader_id == INVALID_ID && tick < self.end
    }

    /// The pre-vote is repeated at every tick until an election begins, because other voters may learn of the exit later.
    pub(super) fn is_campaign_due(&self, raft: &Raft<LogStore>, tick: u64) -> bool {
        self.is_awaited(raft, tick) && tick >= self.start && raft.term == self.term
    }

    /// Whether a message asks for a pre-vote that has crossed this server's own, and should give way to it.
    pub(super) fn outranks(&self, raft: &Raft<LogStore>, tick: u64, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgRequestPreVote
            && self.is_campaign_due(raft, tick)
            && message.from > raft.id
            && (message.log_term, message.index) <= (raft.raft_log.last_term(), raft.raft_log.last_index())
    }
}
