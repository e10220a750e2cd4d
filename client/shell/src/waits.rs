//! Works out what a mount is waiting for, from the outcomes of its messages and the nodes that the core misses.
//!
//! The server that does not answer is often not the cause. A primary waits for replicas that are down, and a leader for
//! another mount.

use crate::message::{Message, Purpose, Trouble};
use holdfast_client_core::Ticket;
use holdfast_rpc::{IDLE_BEAT, PeerIdentity, Role};
use holdfast_types::{GroupId, InodeId, NodeId, ShardId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Weak;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::field::Empty;

/// Shorter waits are not reported. An election takes about half of this.
const PATIENCE: Duration = Duration::from_secs(2);
/// Servers that fail for this long have an outage. It covers the time for which a leader holds a renewal and an
/// election, or the replacement of a primary.
const OUTAGE: Duration = Duration::from_secs(5);
/// A failure that has not recurred for this long is over. The core retries more often.
const STALE: Duration = Duration::from_secs(6);
/// How often the waits are worked out, while there may be any.
const LOOK: Duration = Duration::from_millis(500);
const _: () = assert!(IDLE_BEAT.as_millis() <= PATIENCE.as_millis(), "the first wait after a rest is reported on time");
/// A wait is logged again after the first of these times if its description has changed, and else after the second.
const REPEAT: Range<Duration> = Duration::from_secs(3)..Duration::from_mins(1);

/// Something that a mount is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Completes "waiting for". It names no file.
    pub what: String,
    /// When the wait began.
    pub since: Instant,
}

/// What the mount knows of a shard's leader.
#[derive(Default)]
struct Shard {
    /// The server that last served a request, and when, unless it has failed since.
    leader: Option<(PeerIdentity, Instant)>,
    /// What each server has answered since then.
    troubles: BTreeMap<PeerIdentity, Trouble>,
    /// The first and the last failure without a leader.
    failing: Option<Range<Instant>>,
}

/// A request that the core keeps sending.
struct Stall {
    /// Its first attempt, to the server of its last.
    message: Message,
    trouble: Trouble,
    last: Instant,
}

/// Identifies a request and its retries well enough.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    purpose: Purpose,
    name: &'static str,
    inode: Option<InodeId>,
}

#[derive(Default)]
struct State {
    in_flight: BTreeMap<Ticket, Message>,
    shards: BTreeMap<ShardId, Shard>,
    /// Bounded by the requests that failed within [`STALE`].
    stalls: BTreeMap<Subject, Stall>,
    has_attached: bool,
    /// When the leader of the volume's shard last served a request. Until it has, when the first request failed.
    silent_since: Option<Instant>,
    /// When this process last went on after standing still. The servers are not to blame for that silence.
    woke: Option<Instant>,
}

/// The state from which a mount's waits are worked out.
#[derive(Default)]
pub(crate) struct Waits {
    state: Mutex<State>,
}

impl Waits {
    pub fn sent(&self, ticket: Ticket, message: Message) {
        if !matches!(message.purpose, Purpose::Upkeep(_) | Purpose::Map | Purpose::Await) {
            self.state.lock().in_flight.insert(ticket, message);
        }
    }

    /// Records a message's outcome.
    pub fn ended(&self, ticket: Ticket, message: &Message, trouble: Option<&Trouble>, now: Instant) {
        let mut state = self.state.lock();
        state.in_flight.remove(&ticket);
        let subject = Subject { purpose: message.purpose, name: message.name, inode: message.inode };
        match (message.purpose, trouble) {
            (_, None) => drop(state.stalls.remove(&subject)),
            (Purpose::Upkeep(_) | Purpose::Map | Purpose::Await, Some(_)) => {}
            (_, Some(trouble)) => {
                let sent = state.stalls.get(&subject).map_or(message.sent, |stall| stall.message.sent);
                state.stalls.insert(
                    subject,
                    Stall { message: Message { sent, ..*message }, trouble: trouble.clone(), last: now },
                );
            }
        }
        match (message.purpose, trouble) {
            (Purpose::Read(_) | Purpose::Change(_), _) => {}
            // A leader holds a request for the map for seconds, so silence says nothing. No call needs the answer.
            (Purpose::Map, _) => {}
            (Purpose::Upkeep(shard), _) => state.heard(shard, message.to, trouble, now),
            // A live leader may hold these too.
            (_, Some(Trouble::Timeout)) => {}
            (_, trouble) => {
                state.heard(ShardId::VOLUMES, message.to, trouble.filter(|trouble| **trouble != Trouble::Aborted), now);
            }
        }
    }

    /// Whether no leader serves the mount, or a group keeps failing it. A server that is merely slow is no outage.
    pub fn is_outage(&self, now: Instant, lacks_nodes: impl Fn(GroupId) -> bool) -> bool {
        let is_long = |since: Instant| now.saturating_duration_since(since) >= OUTAGE;
        let overdue_group = |message: &Message| message.purpose.group().filter(|_| is_long(message.sent));
        let state = self.state.lock();
        if state.woke.is_some_and(|woke| !is_long(woke)) {
            return false;
        }
        // One failure may be that of a request that the core has not repeated, such as a prefetch.
        let keeps_failing = |stall: &Stall| {
            stall.message.purpose.group().is_some()
                && stall.last.saturating_duration_since(stall.message.sent) >= OUTAGE
        };
        if state.silent_since.is_some_and(is_long) || state.stalls.values().any(keeps_failing) {
            return true;
        }
        let overdue: BTreeSet<GroupId> = state.in_flight.values().filter_map(overdue_group).collect();
        // Asking takes the client's lock.
        drop(state);
        overdue.into_iter().any(lacks_nodes)
    }

    fn list(&self, now: Instant, missing_nodes: &impl Fn(GroupId) -> BTreeSet<NodeId>) -> Vec<Wait> {
        // Asking takes the client's lock, so it happens without this one.
        let stuck = self.state.lock().stuck_groups(now);
        let missing_nodes = stuck.into_iter().map(|group| (group, missing_nodes(group))).collect();
        let mut state = self.state.lock();
        state.stalls.retain(|_, stall| now.saturating_duration_since(stall.last) < STALE);
        state.list(now, &missing_nodes)
    }
}

pub(crate) fn storage(node: NodeId) -> PeerIdentity {
    PeerIdentity { role: Role::Storage, id: node.0 }
}

impl State {
    fn heard(&mut self, shard: ShardId, from: PeerIdentity, trouble: Option<&Trouble>, now: Instant) {
        self.has_attached |= shard == ShardId::VOLUMES && trouble.is_none();
        if (shard == ShardId::VOLUMES && trouble.is_none()) || self.silent_since.is_none() {
            self.silent_since = Some(now);
        }
        let shard = self.shards.entry(shard).or_default();
        let Some(trouble) = trouble else {
            *shard = Shard { leader: Some((from, now)), ..Shard::default() };
            return;
        };
        shard.troubles.insert(from, trouble.clone());
        shard.leader.take_if(|(leader, _)| *leader == from);
        if shard.leader.is_none() {
            shard.failing.get_or_insert(now..now).end = now;
        }
    }

    /// Whether there is nothing that could turn into a wait.
    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.stalls.is_empty() && self.shards.values().all(|shard| shard.failing.is_none())
    }

    /// The groups that have left a message unanswered for long.
    fn stuck_groups(&self, now: Instant) -> BTreeSet<GroupId> {
        let messages = self.in_flight.values().chain(self.stalls.values().map(|stall| &stall.message));
        let stuck = messages.filter(|message| now.saturating_duration_since(message.sent) >= PATIENCE);
        stuck.filter_map(|message| message.purpose.group()).collect()
    }

    fn list(&self, now: Instant, missing_nodes: &BTreeMap<GroupId, BTreeSet<NodeId>>) -> Vec<Wait> {
        let age = |since: Instant| now.saturating_duration_since(since);
        // A failure is listed after the attempt in flight, so that its reason replaces "does not answer".
        let in_flight = self.in_flight.values().map(|message| (message, &Trouble::Timeout));
        let stalls = self.stalls.values().map(|stall| (&stall.message, &stall.trouble));
        let mut waits = BTreeMap::<Option<PeerIdentity>, Wait>::new();
        let mut add = |about: Option<PeerIdentity>, what: String, since: Instant| {
            let since = waits.get(&about).map_or(since, |wait| wait.since.min(since));
            waits.insert(about, Wait { what, since });
        };
        let leaderless =
            self.shards.values().find(|shard| shard.failing.as_ref().is_some_and(|at| age(at.end) < STALE));
        if let Some((shard, failing)) = leaderless.and_then(|shard| Some((shard, shard.failing.as_ref()?)))
            && failing.end - failing.start >= PATIENCE
        {
            add(None, shard.describe(), failing.start);
        }
        let mut down = BTreeSet::<NodeId>::new();
        let mut down_since = now;
        for (message, trouble) in in_flight.chain(stalls).filter(|(message, _)| age(message.sent) >= PATIENCE) {
            let nodes = message.purpose.group().and_then(|group| missing_nodes.get(&group));
            if let Some(nodes) = nodes.filter(|nodes| !nodes.is_empty()) {
                down.extend(nodes);
                down_since = down_since.min(message.sent);
            } else if message.to.role == Role::Storage {
                add(Some(message.to), format!("{}, which {trouble}", message.to), message.sent);
            } else {
                add(None, leaderless.map_or_else(|| self.describe_held(message), Shard::describe), message.sent);
            }
        }
        if let Some(first) = down.first() {
            let names: Vec<String> = down.iter().map(|node| storage(*node).to_string()).collect();
            let verb = if down.len() == 1 { "is" } else { "are" };
            let what = format!("{}, which {verb} down and needed by a group; see `holdfast status`", names.join(", "));
            add(Some(storage(*first)), what, down_since);
        }
        waits.into_values().collect()
    }

    /// Describes a request that a leader has not answered.
    fn describe_held(&self, message: &Message) -> String {
        match self.shards.get(&ShardId::VOLUMES).and_then(|shard| shard.leader) {
            _ if message.purpose == Purpose::Attach => {
                "admission to the volume: another mount has to give up its lease, \
                or its session has to end; see `holdfast sessions`"
                    .into()
            }
            Some((leader, served)) if served > message.sent => format!(
                "{leader}, which holds a request while it serves others. Another mount may have to return a lease; see \
                 `holdfast admin leases`"
            ),
            Some((leader, _)) => format!("{leader}, which does not answer"),
            None => format!("{}, which does not answer", message.to),
        }
    }
}

impl Shard {
    fn describe(&self) -> String {
        // A server that gives a reason is the leader, or has the wrong build. Either way the others add nothing.
        if let Some((leader, trouble)) =
            self.troubles.iter().find(|(_, trouble)| matches!(trouble, Trouble::Refused(_)))
        {
            return format!("{leader}, which {trouble}");
        }
        let servers: Vec<String> =
            self.troubles.iter().map(|(server, trouble)| format!("{server} {trouble}")).collect();
        format!("a metadata leader: {}", servers.join(", "))
    }
}

/// Publishes and logs the waits until the client is dropped. `missing_nodes` asks the core about a group.
pub(crate) async fn report(
    waits: Weak<Waits>,
    missing_nodes: impl Fn(GroupId) -> BTreeSet<NodeId>,
    published: watch::Sender<Vec<Wait>>,
) {
    let mut logged: Option<(String, Instant)> = None;
    let mut period = LOOK;
    loop {
        let due = holdfast_rpc::next_beat(period);
        tokio::time::sleep_until(due).await;
        let Some(waits) = waits.upgrade() else { return };
        let now = Instant::now();
        if due.elapsed() + LOOK >= PATIENCE {
            waits.state.lock().woke = Some(now);
        }
        let list = waits.list(now, &missing_nodes);
        let what = list.iter().map(|wait| wait.what.as_str()).collect::<Vec<_>>().join("; and ");
        let is_due =
            |(said, at): &(String, Instant)| now - *at >= if *said == what { REPEAT.end } else { REPEAT.start };
        match list.iter().map(|wait| (now - wait.since).as_secs()).max() {
            None if logged.take().is_some() => tracing::info!("the wait is over"),
            Some(seconds) if logged.as_ref().is_none_or(is_due) => {
                // It is normal that a mount starts before its cluster.
                if waits.state.lock().has_attached {
                    tracing::warn!(notice = Empty, waits_for = what, seconds, "waiting for the cluster");
                } else {
                    tracing::info!(notice = Empty, waits_for = what, seconds, "waiting for the cluster");
                }
                logged = Some((what, now));
            }
            None | Some(_) => {}
        }
        period = if waits.state.lock().is_idle() { IDLE_BEAT } else { LOOK };
        if !(list.is_empty() && published.borrow().is_empty()) {
            published.send_replace(list);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds outcomes to the waits, on a clock of whole seconds.
    struct World {
        waits: Waits,
        start: Instant,
        missing_nodes: BTreeSet<NodeId>,
    }

    impl World {
        fn new() -> Self {
            Self { waits: Waits::default(), start: Instant::now(), missing_nodes: BTreeSet::new() }
        }

        fn end(&self, second: u64, role: Role, id: u64, purpose: Purpose, trouble: Option<Trouble>) {
            let to = PeerIdentity { role, id };
            let sent = self.start + Duration::from_secs(second);
            let message =
                Message { to, name: "request", purpose, inode: None, is_held: false, is_async_batch: false, sent };
            self.waits.sent(Ticket(1), message);
            self.waits.ended(Ticket(1), &message, trouble.as_ref(), sent);
        }

        fn said(&self, second: u64) -> String {
            let now = self.start + Duration::from_secs(second);
            self.waits.list(now, &|_| self.missing_nodes.clone()).into_iter().map(|wait| wait.what).collect()
        }
    }

    const RENEWAL: Purpose = Purpose::Upkeep(ShardId::VOLUMES);

    #[test]
    fn a_lost_quorum_is_reported_with_each_server_but_an_election_is_not() {
        let world = World::new();
        world.end(0, Role::Metadata, 1, RENEWAL, None);
        world.end(1, Role::Metadata, 1, RENEWAL, Some(Trouble::Unreachable("refused".into())));
        world.end(1, Role::Metadata, 2, RENEWAL, Some(Trouble::NotLeader(None)));
        assert_eq!(world.said(4), "", "the new leader holds the renewal");
        world.end(4, Role::Metadata, 3, RENEWAL, Some(Trouble::Timeout));
        assert_eq!(
            world.said(4),
            "a metadata leader: metadata-1 cannot be reached (refused), metadata-2 knows of no leader, metadata-3 does not answer"
        );
        world.end(5, Role::Metadata, 2, RENEWAL, None);
        assert_eq!(world.said(5), "");
    }

    #[test]
    fn only_a_lasting_failure_of_servers_is_an_outage() {
        let world = World::new();
        let is_outage = |second| world.waits.is_outage(world.start + Duration::from_secs(second), |_| false);
        for second in 0..20 {
            world.end(second, Role::Metadata, 1, RENEWAL, None);
            world.end(second, Role::Metadata, 1, Purpose::Namespace, Some(Trouble::Aborted));
        }
        assert!(!is_outage(22), "another host is slow to release a lease");
        assert!(is_outage(25), "the leader is silent");
        for second in 30..40 {
            world.end(second, Role::Metadata, 1, RENEWAL, None);
            world.end(second, Role::Storage, 1, Purpose::Read(GroupId(0)), Some(Trouble::Timeout));
            assert_eq!(is_outage(second), second >= 35);
        }
    }

    #[test]
    fn a_leader_that_holds_a_request_is_not_taken_for_lost() {
        let world = World::new();
        world.end(0, Role::Metadata, 1, RENEWAL, None);
        world.end(1, Role::Metadata, 1, Purpose::Namespace, Some(Trouble::Timeout));
        world.end(2, Role::Metadata, 1, RENEWAL, None);
        world.end(2, Role::Metadata, 2, Purpose::Namespace, Some(Trouble::Unreachable("refused".into())));
        assert!(world.said(4).starts_with("metadata-1, which holds a request"), "{}", world.said(4));
        assert_eq!(world.said(9), "", "the core has stopped asking");
    }

    #[test]
    fn the_nodes_that_are_down_are_named_instead_of_the_survivor() {
        let mut world = World::new();
        let change = Purpose::Change(GroupId(0));
        world.missing_nodes = [NodeId(2), NodeId(3)].into();
        world.end(0, Role::Storage, 1, change, Some(Trouble::Refused("too few".into())));
        world.end(1, Role::Storage, 1, Purpose::Read(GroupId(0)), None);
        assert!(world.said(3).starts_with("storage-2, storage-3, which are down"), "{}", world.said(3));
        world.missing_nodes.clear();
        assert_eq!(world.said(3), "storage-1, which cannot serve now (too few)");
        world.end(4, Role::Storage, 1, change, None);
        assert_eq!(world.said(4), "");
    }
}
