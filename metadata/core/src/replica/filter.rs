//! Filters messages between the network and a Raft node, because Raft assumes that no server ever forgets what it has
//! acknowledged.
//!
//! Invariants:
//! * While the filter is closed, the node neither receives messages nor counts time.
//! * The node grants no vote to a log that ends below the floor, and wins no election with such a log.
//! * A heartbeat commits only entries that are known to match the leader's log.
//! * A leader does not rely on an acknowledgement that the follower has contradicted since.
//! * Committed entries are never replaced: a leader whose log contradicts them is reported.

use super::log::LogStore;
use holdfast_types::{LogIndex, ServerId, Term};
use holdfast_wire::history::ShardHistory;
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, ProgressState, Raft, StateRole};

/// Term and index of a log's last entry, ordered as Raft compares logs.
pub(crate) type LogEnd = (Term, LogIndex);

/// What to do with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MessageFate {
    Deliver,
    Drop,
    /// The sender is a leader whose entry at this index differs from the one committed here.
    Diverged(LogIndex),
}

/// The message filter of one Raft node. It starts closed.
#[derive(Debug, Default)]
pub(super) struct MessageFilter {
    open: bool,
    /// This server may have acknowledged entries up to here and lost them.
    floor: LogEnd,
}

impl MessageFilter {
    pub(super) fn is_open(&self) -> bool {
        self.open
    }

    /// Admits the node. It may have cast and forgotten a vote in any term up to `spent`, so it casts no new vote in
    /// those terms.
    pub(super) fn open(&mut self, raft: &mut Raft<LogStore>, spent: Term) {
        self.open = true;
        if spent.0 > raft.term {
            raft.become_follower(spent.0, INVALID_ID);
        }
        if spent.0 > 0 && spent.0 == raft.term && raft.vote == INVALID_ID {
            raft.vote = raft.id;
        }
    }

    pub(super) fn close(&mut self, raft: &mut Raft<LogStore>) {
        if std::mem::take(&mut self.open) {
            raft.become_follower(raft.term, INVALID_ID);
        }
    }

    pub(super) fn set_floor(&mut self, floor: LogEnd) {
        self.floor = floor;
    }

    /// Advances by one tick. A node whose log ends below the floor must not win an election. `screen` normally drops
    /// its vote responses, but a node that is its own quorum needs none, so it is kept from campaigning.
    pub(super) fn tick(&self, raft: &mut Raft<LogStore>) {
        if !self.open {
            return;
        }
        let is_own_quorum = || raft.prs().has_quorum(&[raft.id].into_iter().collect());
        if raft.state == StateRole::Follower && log_end(raft) < self.floor && is_own_quorum() {
            // The lease of a lost leader still has to expire, or the node would ignore requests for its vote.
            raft.election_elapsed += 1;
        } else {
            raft.tick();
        }
    }

    /// Checks a message before Raft gets it. Lowers a heartbeat's commit index if it is not valid for this log.
    pub(super) fn screen(&self, raft: &mut Raft<LogStore>, message: &mut Message) -> MessageFate {
        if !self.open {
            return MessageFate::Drop;
        }
        let deliver_if = |condition| if condition { MessageFate::Deliver } else { MessageFate::Drop };
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                deliver_if((Term(message.log_term), LogIndex(message.index)) >= self.floor)
            }
            // Below the floor, drop granted votes. The node still requests them, which tells peers what is committed.
            MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow => deliver_if(message.reject || log_end(raft) >= self.floor),
            MessageType::MsgHeartbeat if message.term >= raft.term => {
                screen_heartbeat(raft, message);
                MessageFate::Deliver
            }
            MessageType::MsgAppend if message.term >= raft.term => {
                contradiction(raft, message).map_or(MessageFate::Deliver, MessageFate::Diverged)
            }
            MessageType::MsgAppendResponse if message.term == raft.term && raft.state == StateRole::Leader => {
                let matched = raft.prs().get(message.from).map_or(0, |progress| progress.matched);
                if message.reject && matched > 0 && message.index.min(message.reject_hint + 1) <= matched {
                    probe_again(raft, ServerId(message.from));
                    return MessageFate::Drop;
                }
                deliver_if(message.reject || message.index <= raft.raft_log.last_index())
            }
            _ => MessageFate::Deliver,
        }
    }
}

fn log_end(raft: &Raft<LogStore>) -> LogEnd {
    (Term(raft.raft_log.last_term()), LogIndex(raft.raft_log.last_index()))
}

/// Limits a heartbeat's commit index. The leader derives it from this server's earlier acknowledgements, which a
/// rollback may have undone, and Raft accepts it unchecked.
fn screen_heartbeat(raft: &mut Raft<LogStore>, heartbeat: &mut Message) {
    let last = raft.raft_log.last_index();
    if heartbeat.commit > last {
        // Send a rejection now, because an idle leader sends no append that this server could reject.
        let from = raft.id;
        let to = heartbeat.from;
        let term = heartbeat.term;
        let index = heartbeat.commit;
        let mut rejection = Message { from, to, term, index, reject: true, reject_hint: last, ..Message::default() };
        rejection.set_msg_type(MessageType::MsgAppendResponse);
        raft.msgs.push(rejection);
    }
    // A log that ends with an entry of this leader matches the leader's log throughout.
    heartbeat.commit = if raft.raft_log.last_term() == heartbeat.term { heartbeat.commit.min(last) } else { 0 };
}

/// The first index at which an append contradicts an entry that is committed here.
fn contradiction(raft: &Raft<LogStore>, append: &Message) -> Option<LogIndex> {
    let log = &raft.raft_log;
    let base = raft.store().base();
    let entries = append.entries.iter().map(|entry| (entry.index, entry.term));
    let mut committed = std::iter::once((append.index, append.log_term))
        .chain(entries)
        .take_while(|(index, _)| *index <= log.committed);
    let differs = |(index, term): &(u64, u64)| {
        if *index < base.index.0 { *term > base.term.0 } else { !log.match_term(*index, *term) }
    };
    committed.find(differs).map(|(index, _)| LogIndex(index))
}

/// Why a server halts after [`MessageFate::Diverged`].
pub(super) fn diverged(me: ServerId, leader: ServerId) -> String {
    format!(
        "this server holds committed changes that the leader, metadata server {}, has lost through a rolled-back directory. To keep a \
         copy of them, run `holdfast admin metadata backup --unconfirmed {} FILE` before you replace this server",
        leader.0, me.0
    )
}

/// Makes a leader probe a follower's log again. Raft itself never lowers a follower's matched index.
pub(super) fn probe_again(raft: &mut Raft<LogStore>, follower: ServerId) {
    if raft.state != StateRole::Leader || follower.0 == raft.id {
        return;
    }
    let Some(progress) = raft.mut_prs().get_mut(follower.0).filter(|progress| progress.matched > 0) else { return };
    if progress.state != ProgressState::Snapshot {
        // Probing begins at the old position, which is right unless the follower has lost entries.
        progress.become_probe();
    }
    progress.matched = 0;
}

/// The summary of this log for a history report.
pub(super) fn describe(raft: &Raft<LogStore>, applied: LogIndex, halted: bool) -> ShardHistory {
    // A halted shard is never elected, so its peers must not wait for its uncommitted entries.
    let index = if halted { applied.0 } else { raft.raft_log.persisted.max(applied.0) };
    let members = raft.store().members();
    let sets = [&members.voters, &members.voters_outgoing].into_iter().filter(|set| !set.is_empty());
    ShardHistory {
        term: Term(raft.term),
        last: (Term(raft.raft_log.term(index).unwrap_or(0)), LogIndex(index)),
        applied,
        voters: sets.map(|set| set.iter().copied().map(ServerId).collect()).collect(),
    }
}
