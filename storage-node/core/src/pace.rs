//! Paces chunk copies to other nodes, and decides which group copies next.
//!
//! Copies share connections and disk queues with client writes. With too many in flight, an in-sync member looks dead
//! to its primary. All groups of a node therefore share one pacer.
//! * The bytes in flight to one node are bounded across all groups. This window shrinks while copies are slow to become
//!   durable there, whether from other nodes' copies, a slow disk or client load.
//! * Groups take turns, one chunk at a time.
//! * As client load on this node rises, copies get less time, a lower rate and fewer bytes in flight.
//! * Copies are *urgent* if clients wait for them: their group is reconciling, or has too few in-sync members to take
//!   writes. They go first, ignore the rate and never wait for other copies. Their window also shrinks if they are
//!   slow.
//!
//! Each copy holds a [`Permit`] from its disk read until its last stream item is gone. The permit is dropped with its
//! holder, so its bytes are released however the copy ends, even if the member dies.

use crate::api::Limits;
use holdfast_types::limits::{BLOCK_BYTES, CHUNK_BYTES};
use holdfast_types::{DiskId, GroupId, Instant, MemberId, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The smallest window.
const CHUNK: usize = CHUNK_BYTES as usize;
/// Bytes in flight to a node under full client load: one chunk is read while the previous one is written.
const PIPELINE: usize = 2 * CHUNK;
/// A copy that takes longer to become durable has been queued, and so delays client writes. An eighth of
/// `Limits::member_timeout`.
const LATE: Duration = Duration::from_millis(250);
/// Averaging period of the client load. Longer than a typical application's pause between requests.
const LOAD_OVER: Duration = Duration::from_millis(500);
/// A lower client load does not slow copies. It equals a few small requests per second.
const LOAD_MIN: f64 = 0.05;
/// Most time credit, in nanoseconds: two ticks, so that none is lost between ticks.
const SAVED_MAX: i64 = 100_000_000;
/// Most time debt per node, in nanoseconds: enough for a chunk on a slow disk, but less than a dead disk's timeout.
const OWED_MAX: i64 = 500_000_000;
/// After this long without a copy to a node, its window starts small again: other nodes may be copying to it by now.
const OUTDATED: Duration = Duration::from_secs(1);
/// An idle target's state is dropped after this long.
const FORGOTTEN: Duration = Duration::from_mins(1);

/// A group that has a chunk to copy to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyTicket {
    pub(crate) group: GroupId,
    /// The disk of this node that has the chunk.
    pub(crate) from: DiskId,
    pub(crate) member: MemberId,
    /// Clients are waiting for this copy.
    pub(crate) urgent: bool,
}

/// Total bytes of the permits charged to this counter.
type Counter = Arc<AtomicUsize>;

fn value(counter: &Counter) -> usize {
    counter.load(Ordering::Relaxed)
}

/// A copy's share of the bytes in flight to its node. Released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    ticket: CopyTicket,
    bytes: usize,
    counter: Counter,
}

impl Permit {
    fn count_in(&mut self, other: &Counter) {
        other.fetch_add(self.bytes, Ordering::Relaxed);
        self.counter.fetch_sub(self.bytes, Ordering::Relaxed);
        self.counter = Arc::clone(other);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.counter.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A node that chunks are copied to.
#[derive(Debug)]
struct Target {
    /// Non-urgent bytes in flight.
    paced: Counter,
    urgent: Counter,
    /// No copy starts while more bytes than this are in flight. It adapts to the copies' latency. Urgent copies get a
    /// second allowance of the same size.
    window: usize,
    /// When the window last shrank.
    fell: Instant,
    /// Time credit for copies under client load, in nanoseconds. Copies pause while it is negative.
    time: i64,
    /// Copies were in flight at the last update.
    works: bool,
    /// When copies were last in flight.
    worked: Instant,
}

impl Target {
    fn new(limits: &Limits, now: Instant) -> Self {
        let window = first_window(limits);
        Self {
            paced: Counter::default(),
            urgent: Counter::default(),
            window,
            fell: now,
            time: SAVED_MAX,
            works: false,
            worked: now,
        }
    }

    fn bytes(&self) -> usize {
        value(&self.paced) + value(&self.urgent)
    }

    fn counter(&self, urgent: bool) -> &Counter {
        if urgent { &self.urgent } else { &self.paced }
    }
}

/// The initial window is small, because the number of other nodes copying to the target is unknown.
fn first_window(limits: &Limits) -> usize {
    (limits.copy_bytes / 4).max(CHUNK).min(limits.copy_bytes)
}

/// Identifies a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    /// The target of its copies.
    node: NodeId,
    urgent: bool,
}

/// A node's copy pacer.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    targets: BTreeMap<NodeId, Target>,
    /// Waiting tickets, oldest first. The number gives the arrival order across all queues.
    queues: BTreeMap<QueueKey, VecDeque<(u64, CopyTicket)>>,
    last_place: u64,
    /// Bytes of hung copy reads on each local disk.
    hanging: BTreeMap<DiskId, Counter>,
    /// Members that were abandoned with copies queued, and until when they get no more.
    resting: BTreeMap<MemberId, Instant>,
    /// Rate-limit credit in nanoseconds, negative when overdrawn.
    saved: i64,
    /// Time of the last update.
    counted: Instant,
    /// Unanswered client requests.
    pub(crate) open_requests: usize,
    /// A client request was open at the last update.
    busy: bool,
    /// Recent fraction of the time with a client request open.
    load: f64,
}

/// How long bytes take at a rate, in nanoseconds.
fn cost(bytes: usize, bytes_per_second: u64) -> i64 {
    let nanos = bytes as u128 * 1_000_000_000 / u128::from(bytes_per_second.max(1));
    i64::try_from(nanos).unwrap_or(i64::MAX)
}

impl Pace {
    /// Whether a ticket is queued, or a copy was in flight at the last update.
    pub(crate) fn is_at_work(&self) -> bool {
        !self.queues.is_empty() || self.targets.values().any(|target| target.works)
    }

    /// The part of the time that clients use, from 0 to 1.
    fn load(&self) -> f64 {
        if self.load < LOAD_MIN { 0.0 } else { self.load }
    }

    /// Queues a ticket. One that is already queued keeps its place.
    pub(crate) fn want(&mut self, ticket: CopyTicket) {
        let node = ticket.member.node;
        let known = self
            .leave(QueueKey { node, urgent: false }, ticket)
            .or_else(|| self.leave(QueueKey { node, urgent: true }, ticket));
        let place = known.unwrap_or_else(|| {
            self.last_place += 1;
            self.last_place
        });
        let queue = self.queues.entry(QueueKey { node, urgent: ticket.urgent }).or_default();
        queue.insert(queue.partition_point(|(other, _)| *other < place), (place, ticket));
    }

    /// Removes the group's ticket for this member from a queue. Returns its place in the arrival order.
    fn leave(&mut self, key: QueueKey, ticket: CopyTicket) -> Option<u64> {
        let waits = |(_, other): &(u64, CopyTicket)| (other.group, other.member) == (ticket.group, ticket.member);
        let at = self.queues.get(&key)?.iter().position(waits)?;
        self.take(key, at).map(|(place, _)| place)
    }

    fn take(&mut self, key: QueueKey, at: usize) -> Option<(u64, CopyTicket)> {
        let queue = self.queues.get_mut(&key)?;
        let taken = queue.remove(at);
        if queue.is_empty() {
            self.queues.remove(&key);
        }
        taken
    }

    /// Updates the load and the credits to `now`. Returns whether any ticket is queued.
    pub(crate) fn pass(&mut self, now: Instant, limits: &Limits) -> bool {
        // Another slice may have read the clock later, and come here first.
        let now = now.max(self.counted);
        let passed = now.since(self.counted);
        self.counted = now;
        let busy = if self.busy { 1.0 } else { 0.0 };
        self.load += (busy - self.load) * (passed.as_secs_f64() / LOAD_OVER.as_secs_f64()).min(1.0);
        self.busy = self.open_requests > 0;
        let passed = i64::try_from(passed.as_nanos()).unwrap_or(i64::MAX);
        let share = 1.0 - self.load() * (1.0 - f64::from(limits.rebuild_share) / 100.0);
        let granted = (passed as f64 * share) as i64;
        self.saved = self.saved.saturating_add(granted).min(SAVED_MAX);
        for target in self.targets.values_mut() {
            let used = if target.works { passed } else { 0 };
            target.time = target.time.saturating_add(granted - used).clamp(-OWED_MAX, SAVED_MAX);
            target.works = target.bytes() > 0;
            if target.works {
                target.worked = now;
            }
        }
        self.targets.retain(|_, target| now.since(target.worked) < FORGOTTEN);
        self.resting.retain(|_, until| *until > now);
        !self.queues.is_empty()
    }

    /// The next ticket, if another copy may start now. It leaves its queue only if the caller `takes` it. The caller
    /// gets a [`Self::permit`] when it starts the copy.
    pub(crate) fn next_if(&mut self, limits: &Limits, takes: impl FnOnce(CopyTicket) -> bool) -> Option<CopyTicket> {
        let first = |(key, queue): (&QueueKey, &VecDeque<(u64, CopyTicket)>)| {
            let at = queue.iter().position(|(_, ticket)| self.can_go(ticket))?;
            Some((*key, at))
        };
        let firsts = self.queues.iter().filter(|(key, _)| self.has_room(**key, limits)).filter_map(first);
        // Urgent tickets go first, and otherwise the oldest.
        let (key, at) = firsts.min_by_key(|(key, at)| (!key.urgent, self.queues[key][*at].0))?;
        let (_, ticket) = self.queues[&key][at];
        if takes(ticket) {
            self.take(key, at);
        }
        Some(ticket)
    }

    #[cfg(test)]
    fn next(&mut self, limits: &Limits) -> Option<CopyTicket> {
        self.next_if(limits, |_| true)
    }

    /// Whether the limits allow another copy from this queue.
    fn has_room(&self, key: QueueKey, limits: &Limits) -> bool {
        let target = self.targets.get(&key.node);
        if key.urgent {
            return target.is_none_or(|target| value(&target.urgent) < target.window);
        }
        let in_time = target.is_none_or(|target| {
            let load = self.load();
            let left = (limits.copy_bytes as f64 * (1.0 - load)) as usize;
            (load == 0.0 || target.time > 0) && target.bytes() < target.window.min(left.max(PIPELINE))
        });
        in_time && self.saved > 0
    }

    /// Whether neither of the copy's two disks is known to be stuck.
    fn can_go(&self, ticket: &CopyTicket) -> bool {
        let hangs = self.hanging.get(&ticket.from).is_some_and(|bytes| value(bytes) > 0);
        !hangs && !self.resting.contains_key(&ticket.member)
    }

    /// Starts a copy. The chunk's whole `length` counts until [`Self::measured`] gives the real size.
    pub(crate) fn permit(&mut self, ticket: CopyTicket, length: usize, limits: &Limits) -> Permit {
        let now = self.counted;
        let target = self.target(ticket.member.node, limits);
        if now.since(target.worked) >= OUTDATED {
            target.window = target.window.min(first_window(limits));
        }
        target.works = true;
        target.worked = now;
        let mut permit = Permit { ticket, bytes: 0, counter: Arc::clone(target.counter(ticket.urgent)) };
        self.measured(&mut permit, length, limits);
        permit
    }

    fn target(&mut self, node: NodeId, limits: &Limits) -> &mut Target {
        let now = self.counted;
        self.targets.entry(node).or_insert_with(|| Target::new(limits, now))
    }

    /// Sets the bytes that a copy will send. At least one block counts, since even a deletion is work for the target.
    pub(crate) fn measured(&mut self, permit: &mut Permit, bytes: usize, limits: &Limits) {
        self.count(permit, bytes.max(BLOCK_BYTES as usize), limits);
    }

    /// Marks a copy's local read as hung. That frees its share of the target's window, and blocks further copies from
    /// the same disk.
    pub(crate) fn hangs(&mut self, permit: &mut Permit) {
        permit.count_in(self.hanging.entry(permit.ticket.from).or_default());
    }

    /// Charges a fully read copy to its target's window as it is sent.
    pub(crate) fn leaves(&mut self, permit: &mut Permit, limits: &Limits) {
        let CopyTicket { member, urgent, .. } = permit.ticket;
        permit.count_in(self.target(member.node, limits).counter(urgent));
    }

    /// Cancels a copy and refunds its rate credit.
    pub(crate) fn give_back(&mut self, mut permit: Permit, limits: &Limits) {
        self.count(&mut permit, 0, limits);
    }

    fn count(&mut self, permit: &mut Permit, bytes: usize, limits: &Limits) {
        if !permit.ticket.urgent {
            let rate = limits.rebuild_rate;
            self.saved = self.saved.saturating_add(cost(permit.bytes, rate) - cost(bytes, rate));
        }
        permit.counter.fetch_add(bytes, Ordering::Relaxed);
        permit.counter.fetch_sub(permit.bytes, Ordering::Relaxed);
        permit.bytes = bytes;
    }

    /// Adjusts the target's window after copied bytes became durable there, `took` after they were sent.
    pub(crate) fn arrived(&mut self, member: MemberId, bytes: usize, took: Duration, now: Instant, limits: &Limits) {
        self.resting.remove(&member);
        let Some(target) = self.targets.get_mut(&member.node) else { return };
        if took < LATE {
            target.window = limits.copy_bytes.min(target.window + bytes / 8);
        } else if now.since(target.fell) >= LATE {
            target.window = (target.window / 2).max(CHUNK).min(limits.copy_bytes);
            target.fell = now;
        }
    }

    /// Backs off from a member that was abandoned with copies in flight. They no longer count, but are still in its
    /// queues. It gets no more until another group's copy arrives there or `member_timeout` has passed.
    pub(crate) fn gave_up(&mut self, member: MemberId, now: Instant, limits: &Limits) {
        let target = self.target(member.node, limits);
        target.window = CHUNK.min(limits.copy_bytes);
        target.fell = now;
        self.resting.insert(member, now + limits.member_timeout);
    }

    /// The most bytes in flight to any node.
    #[cfg(test)]
    pub(crate) fn most_under_way(&self) -> usize {
        self.targets.values().map(Target::bytes).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::Incarnation;

    fn at(ms: u64) -> Instant {
        Instant(1_000_000_000 + ms * 1_000_000)
    }

    fn ticket(group: u32, node: u64) -> CopyTicket {
        let member = MemberId { node: NodeId(node), disk: DiskId(0), incarnation: Incarnation(1) };
        CopyTicket { group: GroupId(group), from: DiskId(0), member, urgent: false }
    }

    fn urgent(group: u32, node: u64) -> CopyTicket {
        CopyTicket { urgent: true, ..ticket(group, node) }
    }

    /// Starts all copies that may start, for groups that always have more. Returns their groups.
    fn begin(pace: &mut Pace, limits: &Limits, under_way: &mut VecDeque<Permit>) -> Vec<u32> {
        let mut begun = Vec::new();
        while let Some(next) = pace.next(limits) {
            begun.push(next.group.0);
            under_way.push_back(pace.permit(next, CHUNK, limits));
            pace.want(next);
        }
        begun
    }

    #[test]
    fn groups_take_turns_within_a_nodes_in_flight_limit() {
        let limits = Limits::default();
        let mut pace = Pace::default();
        let mut under_way = VecDeque::new();
        for group in [1, 2, 1, 1] {
            pace.want(ticket(group, 7));
        }
        assert!(pace.pass(at(0), &limits));
        let mut begun = begin(&mut pace, &limits, &mut under_way);
        assert_eq!(begun, [1, 2], "few at first");
        for round in 1..200 {
            drop(under_way.pop_front());
            pace.arrived(ticket(1, 7).member, CHUNK, Duration::from_millis(20), at(10 * round), &limits);
            pace.pass(at(10 * round), &limits);
            begun.extend(begin(&mut pace, &limits, &mut under_way));
            assert!(pace.most_under_way() <= limits.copy_bytes);
        }
        assert_eq!(pace.most_under_way(), limits.copy_bytes, "the bound rises as long as they arrive soon");
        assert!(begun.windows(2).all(|pair| pair[0] != pair[1]), "{begun:?}");
        pace.want(ticket(3, 8));
        assert_eq!(pace.next(&limits).map(|ticket| ticket.group), Some(GroupId(3)), "another node has its own");
    }

    #[test]
    fn a_copy_frees_its_slot_however_it_ends() {
        let limits = Limits { copy_bytes: 1, ..Limits::default() };
        let mut pace = Pace::default();
        for group in 1..4 {
            pace.want(ticket(group, 7));
        }
        pace.pass(at(0), &limits);
        let first = pace.next(&limits).map(|ticket| pace.permit(ticket, CHUNK, &limits));
        assert!(first.is_some() && pace.next(&limits).is_none(), "one at a time");
        // The member died, which drops the stream and its items.
        drop(first);
        let mut second = pace.next(&limits).map(|ticket| pace.permit(ticket, CHUNK, &limits)).expect("the next one");
        pace.measured(&mut second, 0, &limits);
        assert!(pace.next(&limits).is_none(), "a deletion counts as well");
        pace.give_back(second, &limits);
        assert_eq!((pace.most_under_way(), pace.next(&limits)), (0, Some(ticket(3, 7))));
    }

    /// Simulates 10 s of copies that take 50 ms each. Returns the milliseconds with a copy in flight, and the copies
    /// started. `waits` says when a client request is open.
    fn ten_seconds(limits: &Limits, waits: impl Fn(u64) -> bool) -> (u64, usize) {
        let mut pace = Pace::default();
        let mut begun = 0;
        let mut worked = 0;
        let mut under_way: Vec<(u64, Permit)> = Vec::new();
        pace.want(ticket(1, 7));
        for ms in 0..10_000 {
            pace.open_requests = usize::from(waits(ms));
            under_way.retain(|(end, _)| *end > ms);
            pace.pass(at(ms), limits);
            while let Some(next) = pace.next(limits) {
                under_way.push((ms + 50, pace.permit(next, CHUNK, limits)));
                begun += 1;
                pace.want(next);
            }
            worked += u64::from(!under_way.is_empty());
        }
        (worked, begun)
    }

    #[test]
    fn copies_run_full_time_when_idle_and_share_time_with_clients() {
        let limits = Limits::default();
        let (worked, begun) = ten_seconds(&limits, |_| false);
        assert!(worked == 10_000 && begun >= 400, "{worked} ms, {begun} copies");
        let (worked, begun) = ten_seconds(&limits, |_| true);
        assert!((3_800..5_000).contains(&worked) && (150..200).contains(&begun), "{worked} ms, {begun} copies");
        let (worked, _) = ten_seconds(&Limits { rebuild_share: 100, ..limits.clone() }, |_| true);
        assert!(worked >= 9_900, "{worked} ms");
        let (worked, begun) = ten_seconds(&limits, |ms| ms % 499 < 5);
        assert!(
            worked >= 9_900 && begun >= 390,
            "a few small requests cost next to nothing: {worked} ms, {begun} copies"
        );
        let (worked, _) = ten_seconds(&limits, |ms| ms % 100 < 50);
        assert!((6_000..8_000).contains(&worked), "half the load, half the loss: {worked} ms");
    }

    #[test]
    fn the_copy_rate_is_enforced_and_shared_with_clients() {
        let limits = Limits { rebuild_rate: 10 << 20, ..Limits::default() };
        let (_, begun) = ten_seconds(&limits, |_| false);
        assert!((24..=28).contains(&begun), "{begun} chunks of 4 MiB in 10 s at 10 MiB/s");
        let (_, begun) = ten_seconds(&limits, |_| true);
        assert!((9..=13).contains(&begun), "{begun} beside clients");
    }

    #[test]
    fn a_slow_node_gets_fewer_copies_in_flight() {
        let limits = Limits::default();
        let mut pace = Pace::default();
        let mut under_way = VecDeque::new();
        pace.want(ticket(1, 7));
        pace.pass(at(0), &limits);
        assert_eq!(begin(&mut pace, &limits, &mut under_way).len(), 2);
        for ms in [300, 310, 320, 600, 900] {
            pace.arrived(ticket(1, 7).member, CHUNK, Duration::from_millis(300), at(ms), &limits);
        }
        under_way.clear();
        pace.pass(at(900), &limits);
        assert_eq!(begin(&mut pace, &limits, &mut under_way).len(), 1, "but always one");
    }

    #[test]
    fn urgent_copies_bypass_other_copies_and_the_rate_limit() {
        let limits = Limits { rebuild_rate: 1 << 20, ..Limits::default() };
        let mut pace = Pace::default();
        let mut under_way = VecDeque::new();
        for group in 1..4 {
            pace.want(ticket(group, 7));
        }
        pace.pass(at(0), &limits);
        assert_eq!(begin(&mut pace, &limits, &mut under_way), [1], "the rate is used up for seconds");
        pace.want(urgent(9, 7));
        pace.want(urgent(3, 7));
        assert_eq!(pace.next(&limits).map(|ticket| ticket.group), Some(GroupId(3)));
        assert_eq!(pace.next(&limits).map(|ticket| ticket.group), Some(GroupId(9)));
        assert_eq!(pace.next(&limits), None);
    }

    #[test]
    fn urgent_copies_from_several_nodes_adapt_to_the_disks_speed() {
        let limits = Limits::default();
        let mut nodes: Vec<Pace> = (0..4).map(|_| Pace::default()).collect();
        for pace in nodes.iter_mut() {
            pace.want(urgent(1, 7));
        }
        // Copies queued at the disk: source node, start time and remaining bytes.
        let mut disk: VecDeque<(usize, u64, usize, Permit)> = VecDeque::new();
        let mut longest = 0;
        let mut idle = 0;
        for ms in 0..20_000 {
            let mut writes = 100_000;
            while writes > 0
                && let Some((node, since, left, permit)) = disk.pop_front()
            {
                let part = left.min(writes);
                writes -= part;
                if part < left {
                    disk.push_front((node, since, left - part, permit));
                } else {
                    longest = longest.max(ms - since);
                    let took = Duration::from_millis(ms - since);
                    nodes[node].arrived(ticket(1, 7).member, CHUNK, took, at(ms), &limits);
                }
            }
            idle += u64::from(writes > 0);
            for (node, pace) in nodes.iter_mut().enumerate() {
                pace.pass(at(ms), &limits);
                while let Some(next) = pace.next(&limits) {
                    disk.push_back((node, ms, CHUNK, pace.permit(next, CHUNK, &limits)));
                    pace.want(next);
                }
            }
        }
        assert!(longest < 1_000 && idle < 100, "a copy took {longest} ms, the disk had nothing to do for {idle} ms");
    }

    #[test]
    fn a_stalled_disk_gets_no_copies_until_one_completes_or_time_passes() {
        let limits = Limits::default();
        let mut pace = Pace::default();
        for group in 1..=4 {
            pace.want(urgent(group, 7));
        }
        pace.pass(at(0), &limits);
        let permits = [(); 2].map(|()| pace.next(&limits).map(|ticket| pace.permit(ticket, CHUNK, &limits)));
        assert!(permits.iter().all(Option::is_some));
        drop(permits);
        let member = ticket(1, 7).member;
        pace.gave_up(member, at(0), &limits);
        pace.pass(at(1_900), &limits);
        assert_eq!(pace.next(&limits), None);
        pace.pass(at(2_000), &limits);
        let third = pace.next(&limits).map(|ticket| pace.permit(ticket, CHUNK, &limits));
        assert!(third.is_some() && pace.next(&limits).is_none(), "one at a time");
        pace.gave_up(member, at(2_000), &limits);
        drop(third);
        assert_eq!(pace.next(&limits), None);
        pace.arrived(member, CHUNK, Duration::from_millis(20), at(2_100), &limits);
        assert_eq!(pace.next(&limits), Some(urgent(4, 7)));
    }

    #[test]
    fn a_hung_disk_blocks_only_its_own_copies() {
        let limits = Limits { copy_bytes: 1, ..Limits::default() };
        let mut pace = Pace::default();
        let healthy = CopyTicket { from: DiskId(1), ..ticket(3, 7) };
        for ticket in [ticket(1, 7), ticket(2, 7), healthy] {
            pace.want(ticket);
        }
        pace.pass(at(0), &limits);
        let mut first = pace.next(&limits).map(|ticket| pace.permit(ticket, CHUNK, &limits)).expect("the first");
        assert_eq!(pace.next(&limits), None, "one at a time");
        pace.hangs(&mut first);
        assert_eq!(pace.next(&limits), Some(healthy));
        assert_eq!(pace.next(&limits), None, "no other of that disk");
        pace.leaves(&mut first, &limits);
        assert_eq!((pace.most_under_way(), pace.next(&limits)), (CHUNK, None), "it counts again");
        drop(first);
        assert_eq!(pace.next(&limits), Some(ticket(2, 7)));
    }
}
