//! Tells whether the server is *idle*, and how many ticks it may then sleep through.
//!
//! An idle leader wakes once per [`STRIDE`], and sends the heartbeats of both shards and its admission reports in one
//! packet. An idle follower takes its ticks when that packet arrives, and its timer fires only if the packet is late.
//!
//! Invariant: the server is not idle while a caller waits, or while a leader or a storage node is late. Elections and
//! the timeout of a storage node therefore happen at the same tick, and at the same time, as on a busy server.

use holdfast_metadata_core::api::ticks;
use holdfast_metadata_core::{Caller, Effect, Input};
use holdfast_types::limits::{NODE_HEARTBEAT, NODE_TTL};
use holdfast_types::{NodeId, ServerId, ShardId};
use holdfast_wire::metadata::Request;
use holdfast_wire::namespace::Query;
use holdfast_wire::peer::PeerMessage;
use std::collections::BTreeMap;

/// The ticks between an idle leader's wake-ups: 200 ms, against a shortest election timeout of 500 ms.
const STRIDE: u64 = 4;
/// A leader is late after this many ticks of silence: a stride, the difference of two servers' phases, and some slack.
const LEADER_LATE_TICKS: u64 = STRIDE + 2;
/// A busy leader has missed a heartbeat after this many ticks of silence.
const LEADER_OVERDUE_TICKS: u64 = 3;
/// A storage node is late once it has missed a heartbeat.
const NODE_LATE_TICKS: u64 = 2 * ticks(NODE_HEARTBEAT);
/// How long the server stays busy after work. It covers the timeout of a storage node that a new leader never hears.
const BUSY_TICKS: u64 = ticks(NODE_TTL) + NODE_LATE_TICKS;

/// A server's part in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Leads,
    Follows(ShardId, ServerId),
    /// It knows no leader, or has halted.
    Unled,
}

/// What the server does after a batch of inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plan {
    /// It sends its messages, and wakes for the next tick.
    Busy,
    /// It is idle, and sends its messages.
    Send,
    /// It is idle, and keeps its messages for a later batch. They all stem from deferred ticks.
    Withhold,
}

/// Whether idle mounts and storage nodes send this request, too. No tick has to be on time for its answer.
pub(crate) fn is_routine(request: &Request) -> bool {
    matches!(
        request,
        Request::Renew { .. }
            | Request::Query(Query::StatVolume)
            | Request::GetMap { .. }
            | Request::GetMapV2 { .. }
            | Request::Heartbeat(_)
            | Request::HeartbeatV2 { .. }
    )
}

/// What the server has done and heard lately. All times are tick numbers.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    now: u64,
    worked: u64,
    /// The tick at which the timer fires.
    wake_tick: u64,
    /// An input of this batch, other than a tick, has produced a message.
    must_send: bool,
    /// The last Raft message from each server in each shard, unless it is late.
    peers: BTreeMap<(ShardId, ServerId), u64>,
    /// The last heartbeat of each storage node that has not timed out.
    nodes: BTreeMap<NodeId, u64>,
}

impl Activity {
    /// The next tick that must be on time.
    pub fn wake_tick(&self) -> u64 {
        self.wake_tick
    }

    /// Counts ticks.
    pub fn ticked(&mut self, ticks: u32) {
        self.now += u64::from(ticks);
        self.peers.retain(|_, heard| self.now < *heard + LEADER_LATE_TICKS);
        self.nodes.retain(|_, heard| self.now <= *heard + BUSY_TICKS);
        if self.nodes.values().any(|heard| self.now >= heard + NODE_LATE_TICKS) {
            self.worked = self.now;
        }
    }

    /// Records work, or that a caller is waiting.
    pub fn works(&mut self) {
        self.worked = self.now;
    }

    /// Records an input other than a tick.
    pub fn sees(&mut self, input: &Input) {
        match input {
            Input::Peer { from, message: PeerMessage::Raft { shard, .. } } => {
                self.peers.insert((*shard, *from), self.now);
            }
            Input::Request { from, envelope, .. } if is_routine(&envelope.request) => {
                if let (Caller::Storage(node), Request::Heartbeat(_) | Request::HeartbeatV2 { .. }) =
                    (from, &envelope.request)
                {
                    self.nodes.insert(*node, self.now);
                }
            }
            Input::Peer {
                message:
                    PeerMessage::History(_) | PeerMessage::Space(_) | PeerMessage::Spaces(_) | PeerMessage::Report(_),
                ..
            }
            | Input::ServerExited { .. }
            | Input::Paths { .. }
            | Input::Disks { .. }
            | Input::Certificates(_)
            | Input::Directories(_) => {}
            _ => self.works(),
        }
    }

    /// Records the effects of an input other than a tick.
    pub fn reacts(&mut self, effects: &[Effect]) {
        self.must_send |= effects.iter().any(|effect| matches!(effect, Effect::Send { .. }));
    }

    /// Ends a batch that had these effects, and chooses the timer's tick.
    pub fn plan(&mut self, parts: [Part; 2], effects: &[Effect]) -> Plan {
        if effects.iter().any(|effect| matches!(effect, Effect::Persist { .. } | Effect::Chunk { .. })) {
            self.works();
        }
        let sends = std::mem::take(&mut self.must_send) || self.now >= self.wake_tick;
        let sleep = self.sleeps_until(parts);
        self.wake_tick = sleep.unwrap_or(self.now + 1);
        sleep.map_or(Plan::Busy, |_| if sends { Plan::Send } else { Plan::Withhold })
    }

    /// The leaders that have missed a heartbeat.
    pub fn overdue(&self, parts: [Part; 2]) -> impl Iterator<Item = ServerId> {
        parts.into_iter().filter_map(|part| {
            let Part::Follows(shard, leader) = part else { return None };
            let heard = self.peers.get(&(shard, leader));
            heard.is_none_or(|heard| self.now >= heard + LEADER_OVERDUE_TICKS).then_some(leader)
        })
    }

    /// The next tick that must be on time, or `None` if the server is not idle.
    fn sleeps_until(&self, parts: [Part; 2]) -> Option<u64> {
        let [first, second] = parts.map(|part| match part {
            Part::Leads => Some((self.now + 1).next_multiple_of(STRIDE)),
            Part::Follows(shard, leader) => self.peers.get(&(shard, leader)).map(|heard| heard + LEADER_LATE_TICKS),
            Part::Unled => None,
        });
        (self.now >= self.worked + BUSY_TICKS).then_some(first?.min(second?))
    }
}

#[cfg(test)]
mod tests {
    use super::Part::{Leads, Unled};
    use super::*;

    const LEADER: ServerId = ServerId(2);
    const FOLLOWS: [Part; 2] = [Part::Follows(ShardId::CLUSTER, LEADER), Part::Follows(ShardId::VOLUMES, LEADER)];

    fn raft(shard: ShardId) -> PeerMessage {
        PeerMessage::Raft { shard, from_incarnation: 0, to_incarnation: 0, bytes: bytes::Bytes::new() }
    }

    /// A server at tick 100 that has just heard the leader in both shards.
    fn rested() -> Activity {
        let mut activity = Activity::default();
        activity.ticked(100);
        for shard in [ShardId::CLUSTER, ShardId::VOLUMES] {
            activity.sees(&Input::Peer { from: LEADER, message: raft(shard) });
        }
        activity
    }

    #[test]
    fn a_leader_sends_once_per_stride_unless_an_input_needs_a_message() {
        let mut activity = rested();
        let sent = [Effect::Send { to: LEADER, message: raft(ShardId::VOLUMES) }];
        assert_eq!((activity.plan([Leads; 2], &sent), activity.wake_tick()), (Plan::Send, 104));
        activity.ticked(3);
        assert_eq!((activity.plan([Leads; 2], &sent), activity.wake_tick()), (Plan::Withhold, 104));
        activity.reacts(&sent);
        assert_eq!((activity.plan([Leads; 2], &sent), activity.wake_tick()), (Plan::Send, 104));
        activity.ticked(1);
        assert_eq!((activity.plan([Leads; 2], &[]), activity.wake_tick()), (Plan::Send, 108));
        assert_eq!((activity.plan([Leads, Unled], &[]), activity.wake_tick()), (Plan::Busy, 105));
    }

    #[test]
    fn work_keeps_a_server_busy_for_longer_than_a_storage_nodes_timeout() {
        let mut activity = rested();
        activity.sees(&Input::Leave);
        activity.ticked(ticks(NODE_TTL) as u32 + 1);
        assert_eq!(activity.plan([Leads; 2], &[]), Plan::Busy);
    }

    #[test]
    fn one_late_leader_ends_idleness_before_the_election_timeout() {
        let mut activity = rested();
        activity.ticked(4);
        activity.sees(&Input::Peer { from: LEADER, message: raft(ShardId::CLUSTER) });
        activity.sees(&Input::Peer { from: ServerId(3), message: raft(ShardId::VOLUMES) });
        assert_eq!(activity.sleeps_until(FOLLOWS), Some(106));
        assert_eq!(activity.sleeps_until([Leads, FOLLOWS[1]]), Some(106));
        activity.ticked(2);
        assert_eq!(activity.sleeps_until(FOLLOWS), None);
        assert_eq!(activity.sleeps_until([Leads, FOLLOWS[1]]), None);
    }

    #[test]
    fn a_leader_is_overdue_after_one_missed_heartbeat() {
        let mut activity = rested();
        activity.ticked(2);
        assert_eq!(activity.overdue(FOLLOWS).count(), 0);
        activity.ticked(1);
        assert_eq!(activity.overdue([Leads, FOLLOWS[1]]).collect::<Vec<_>>(), [LEADER]);
    }

    #[test]
    fn a_silent_storage_node_times_out_on_a_busy_server() {
        let mut activity = rested();
        activity.nodes.insert(NodeId(1), 100);
        activity.ticked(ticks(NODE_HEARTBEAT) as u32 + 1);
        assert!(activity.sleeps_until([Leads; 2]).is_some());
        activity.ticked((ticks(NODE_TTL) - ticks(NODE_HEARTBEAT) - STRIDE) as u32);
        assert_eq!(activity.sleeps_until([Leads; 2]), None);
        for _ in 0..2 * BUSY_TICKS {
            activity.ticked(1);
        }
        assert!(activity.sleeps_until([Leads; 2]).is_some() && activity.nodes.is_empty(), "a dead node is forgotten");
    }
}
