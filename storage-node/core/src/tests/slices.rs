//! A node with several slices: how groups spread, and that the node acts and reports as one.

use super::authority::{DISK, VOLUME};
use super::rig::{BYTE, CHUNK, SESSION, member, view};
use super::store::{BLOCK, FakeStore};
use super::world::at;
use crate::api::{Config, Effect, Input, Limits};
use crate::combine::{self, Acknowledgements};
use crate::lineage::Lineage;
use crate::local::{CommandTicket, GroupState, LocalError};
use crate::node::StorageCore;
use crate::pace::{CopyTicket, Permit};
use crate::shared_limits::{Next, SharedLimits};
use crate::slice::{Route, Slice, Slices};
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    ChunkIndex, ChunkKey, Epoch, GroupId, Incarnation, InjectedBugs, MapVersion, MemberId, NodeId, OpCount, OpNumber,
    Sequence, SnapshotNumber, Term,
};
use holdfast_wire::chunk::{ChunkAnswer, ChunkOp, ChunkRequest, Refusal, Tracking};
use holdfast_wire::credential::Caller;
use holdfast_wire::evidence::IncarnationRecord;
use holdfast_wire::fences::OpenFences;
use holdfast_wire::group::{GroupBody, GroupMessage};
use holdfast_wire::map::{ClusterMap, MapUpdate, SessionGrant, View};

const GROUPS: u32 = 8;
const NOW_MS: u64 = 10_000;

fn slices(count: u32) -> Slices {
    Slices::new(count).expect("a valid count")
}

fn map(version: u64, views: Vec<View>) -> ClusterMap {
    let version = MapVersion(version);
    let mut map =
        ClusterMap { version, replicas: 1, min_in_sync: 1, views, session_newest: SESSION, ..ClusterMap::default() };
    map.sessions.insert(SESSION, SessionGrant { volume: VOLUME, read_only: false });
    map
}

/// A map in which node 1 has every group to itself.
fn one_member(version: u64) -> ClusterMap {
    map(version, vec![view(2, &[1], &[]); GROUPS as usize])
}

fn full(map: ClusterMap) -> Input {
    Input::Map(MapUpdate::Full(map.into()))
}

fn chunks_of(group: GroupId) -> impl Iterator<Item = ChunkKey> {
    let chunks = (0..1024).map(|index| ChunkKey { index: ChunkIndex(index), ..CHUNK });
    chunks.filter(move |chunk| GroupId::of(chunk.volume, chunk.inode, chunk.index, GROUPS) == group)
}

/// Node 1, whose disk works only when the test says so.
struct Node {
    slices: Slices,
    cores: Vec<StorageCore>,
    acknowledgements: Acknowledgements,
    acknowledged: MapVersion,
    now_ms: u64,
    store: FakeStore,
    pending: Vec<CommandTicket>,
    others: Vec<Effect>,
}

impl Node {
    fn new(count: u32, incarnation: u64, lineage: Lineage, stored: &[GroupState], limits: Limits) -> Self {
        let slices = slices(count);
        let disks = vec![(DISK, Incarnation(incarnation))];
        let bugs = InjectedBugs::default();
        let config = Config { node: NodeId(1), disks, lineage, seed: 0, bugs, limits, scrubbed: Vec::new() };
        let stored: Vec<_> = stored.iter().map(|state| (DISK, state.clone())).collect();
        Self {
            slices,
            cores: StorageCore::sliced(&config, &stored, slices, at(NOW_MS)),
            acknowledgements: Acknowledgements::new(slices),
            acknowledged: MapVersion(0),
            now_ms: NOW_MS,
            store: FakeStore::default(),
            pending: Vec::new(),
            others: Vec::new(),
        }
    }

    /// Three slices that serve all groups, at map 1.
    fn serving() -> Self {
        Self::serving_with(3, Limits::default(), one_member(1))
    }

    fn serving_with(count: u32, limits: Limits, map: ClusterMap) -> Self {
        let mut node = Self::new(count, 1, Lineage::default(), &[], limits);
        node.submit(Input::LeaderHeard { sent_at: at(NOW_MS), version: MapVersion(0) });
        node.submit(full(map));
        node.sync();
        assert_eq!((node.served(), node.acknowledged), (GROUPS as usize, MapVersion(1)));
        node
    }

    fn served(&self) -> usize {
        self.cores.iter().flat_map(StorageCore::primary_of).filter(|(_, serves)| *serves).count()
    }

    fn submit(&mut self, input: Input) {
        match self.slices.route(&input) {
            Route::One(slice) => self.step(slice, input),
            Route::All => {
                for slice in 0..self.cores.len() {
                    self.step(slice, input.clone());
                }
            }
        }
    }

    fn step(&mut self, slice: usize, input: Input) {
        let mut effects = Vec::new();
        self.cores[slice].step(at(self.now_ms), input, &mut effects);
        crate::invariants::check(&self.cores[slice]);
        for effect in effects {
            match effect {
                Effect::Local { ticket, command, .. } => {
                    self.store.give(ticket, command);
                    self.pending.push(ticket);
                }
                Effect::Relay(input) => self.submit(*input),
                Effect::Acknowledged(version) => {
                    self.acknowledged = self.acknowledgements.note(slice, version).unwrap_or(self.acknowledged);
                }
                other => self.others.push(other),
            }
        }
    }

    /// Completes all commands.
    fn sync(&mut self) {
        while !self.pending.is_empty() {
            let oldest = self.pending.remove(0);
            for (ticket, result) in self.store.finish(oldest) {
                self.submit(Input::LocalDone { ticket, result });
            }
        }
    }

    fn tick(&mut self) {
        self.now_ms += 50;
        self.submit(Input::Tick);
        self.sync();
    }

    fn groups_of(&self, slice: usize) -> Vec<GroupId> {
        (0..GROUPS).map(GroupId).filter(|group| self.slices.of(*group) == slice).collect()
    }

    /// Starts a write. Returns its disk command.
    fn write(&mut self) -> CommandTicket {
        self.write_to(GroupId(0), 1);
        *self.pending.first().expect("the write went to the disk")
    }

    /// Requests a write of one byte.
    fn write_to(&mut self, group: GroupId, id: u64) {
        let chunk = chunks_of(group).next().expect("a chunk");
        let request = ChunkRequest {
            session: SESSION,
            sequence: Sequence(id),
            floor: Sequence(0),
            map_min: MapVersion(0),
            term: Term(0),
            snapshot: SnapshotNumber(0),
            group,
            epoch: Epoch(2),
            tracking: Tracking::Untracked,
            ends: false,
            repeated: false,
            op: ChunkOp::Write { chunk, offset: 0, sums: piece_sums(0, BYTE) },
        };
        let payload = Bytes::from_static(BYTE);
        let deadline = at(2 * NOW_MS);
        self.submit(Input::Request { id, from: Caller::Client, request, payload, deadline });
    }

    fn count(&self, which: impl Fn(&Effect) -> bool) -> usize {
        self.others.iter().filter(|effect| which(effect)).count()
    }
}

#[test]
fn volumes_and_periodic_primaries_spread_over_all_slices() {
    for count in 1..=Slices::MAX {
        let range = |groups: &mut dyn Iterator<Item = u32>| {
            let mut sizes = vec![0; count as usize];
            for group in groups {
                sizes[slices(count).of(GroupId(group))] += 1;
            }
            (*sizes.iter().min().expect("a slice"), *sizes.iter().max().expect("a slice"))
        };
        for (set, groups) in [(0, 8), (0, 128), (2, 16), (5, 1024)] {
            let (least, most) = range(&mut (0..groups).map(|number| (set << 16) + number));
            assert!(most - least <= 1, "{count} slices have {least} to {most} of {groups} groups");
        }
        for nodes in 2..=8 {
            let (least, most) = range(&mut (0..100 * count).map(|round| round * nodes));
            assert!(least >= 50 && most <= 150, "{count} slices, {nodes} nodes: {least} to {most} primaries");
        }
    }
    assert_eq!([1, 3, 4, 9, 64].map(|processors| Slices::for_processors(processors).count()), [1, 1, 2, 4, 8]);
}

#[test]
fn a_map_is_acknowledged_only_when_every_slice_has_passed_its_fences() {
    let mut node = Node::serving();
    for slice in 0..2 {
        node.step(slice, full(one_member(2)));
    }
    assert_eq!(node.acknowledged, MapVersion(1), "the third slice lags");
    node.step(2, full(one_member(2)));
    assert_eq!(node.acknowledged, MapVersion(2));

    node.write();
    let mut ended = one_member(3);
    ended.sessions.clear();
    node.submit(full(ended));
    assert_eq!(node.acknowledged, MapVersion(2), "one slice still writes for the session");
    node.sync();
    assert_eq!(node.acknowledged, MapVersion(3));
    assert_eq!(node.count(|effect| matches!(effect, Effect::SessionEnded(_))), 1);
}

#[test]
fn a_node_names_the_volumes_whose_fences_keep_it_from_acknowledging() {
    let open = |node: &Node| combine::open_fences(node.cores.iter().map(StorageCore::open_fences));
    let ended = |version| full(ClusterMap { sessions: Default::default(), ..one_member(version) });
    let at = |version| Some(OpenFences { map: MapVersion(version), volumes: [VOLUME].into() });
    let mut node = Node::serving();
    node.write();
    node.submit(ended(2));
    node.step(0, ended(3));
    assert_eq!((node.acknowledged, open(&node)), (MapVersion(1), at(2)), "the other slices lag");
    node.submit(ended(3));
    assert_eq!(open(&node), at(3));
    node.sync();
    assert_eq!((node.acknowledged, open(&node)), (MapVersion(3), None));
}

#[test]
fn a_disk_that_fails_in_one_slice_fails_in_all() {
    let mut node = Node::serving();
    let ticket = node.write();
    node.submit(Input::LocalDone { ticket, result: Err(LocalError::Failed) });
    assert_eq!(node.served(), 0);
    assert_eq!(node.count(|effect| matches!(effect, Effect::DiskFailed { .. })), 1);
}

/// A node in its hundredth incarnation that holds something of every group.
fn restarted(count: u32) -> Node {
    let records = (1..100).map(|life| IncarnationRecord { incarnation: Incarnation(life), closed: false }).collect();
    let state = |group: u32| {
        let last = OpNumber { epoch: Epoch(1), count: OpCount(u64::from(group) + 1) };
        GroupState { group: GroupId(group), last, settled: last, has_marks: false }
    };
    let stored: Vec<GroupState> = (0..GROUPS).map(state).collect();
    Node::new(count, 100, Lineage::new(MapVersion(4), [(DISK, records)]), &stored, Limits::default())
}

#[test]
fn slices_report_the_evidence_and_groups_of_an_undivided_node() {
    let earlier = |life: u64| {
        let old = MemberId { incarnation: Incarnation(life), ..member(1) };
        View { epoch: Epoch(2), primary: old, in_sync: vec![old], syncing: Vec::new() }
    };
    let input = full(map(5, (1..=u64::from(GROUPS)).map(earlier).collect()));
    let mut whole = restarted(1);
    let mut sliced = restarted(3);
    whole.submit(input.clone());
    let evidence = whole.cores[0].evidence();
    let held = whole.cores[0].held();
    assert_eq!((evidence.disks[0].groups.len(), held.groups.len()), (8, 8));
    for slice in [1, 0, 2] {
        sliced.step(slice, input.clone());
        // A slice without the map claims nothing about its groups.
        let mut expected = evidence.clone();
        let has_map = |group: GroupId| sliced.cores[sliced.slices.of(group)].map_version() == MapVersion(5);
        expected.disks[0].groups.retain(|(group, _)| has_map(*group));
        assert_eq!(combine::evidence(sliced.cores.iter().map(StorageCore::evidence)), expected);
        let combined = combine::held(sliced.cores.iter().map(StorageCore::held));
        assert_eq!((combined.map.version, &combined.groups), (MapVersion(5), &held.groups));
    }
}

#[test]
fn one_slice_may_hold_all_request_bytes_of_the_node_and_no_more() {
    let mut node = Node::serving_with(3, Limits { node_bytes: 3, ..Limits::default() }, one_member(1));
    let stuck = node.groups_of(0)[0];
    let neighbour = node.groups_of(0)[1];
    let other = node.groups_of(1)[0];
    for (group, id) in [stuck, stuck, neighbour, other].into_iter().zip(1..) {
        node.write_to(group, id);
    }
    let is_busy = |answer: &ChunkAnswer| matches!(answer, ChunkAnswer::Refused(Refusal::NotServing { .. }));
    assert!(matches!(&node.others[..], [.., Effect::Answer { id: 4, answer, .. }] if is_busy(answer)));
    node.sync();
    for id in 5..=7 {
        node.write_to(other, id);
    }
    node.sync();
    assert_eq!(node.count(|effect| matches!(effect, Effect::Answer { answer: ChunkAnswer::Done { .. }, .. })), 6);
}

#[test]
fn any_slice_may_take_any_resync_slot_of_the_node() {
    let mut views = vec![view(2, &[1], &[2]); GROUPS as usize];
    let mut node = Node::serving_with(3, Limits { resyncs: 2, ..Limits::default() }, map(1, views.clone()));
    let resyncing = |node: &Node| node.cores.iter().map(|core| core.copied().1).collect::<Vec<_>>();
    let groups = [node.groups_of(0)[0], node.groups_of(0)[1], node.groups_of(1)[0]];
    for group in groups {
        // The member announces itself and then answers nothing, so no resync ends.
        let message = GroupMessage {
            group,
            epoch: Epoch(2),
            from: member(2),
            to: member(1),
            map: MapVersion(1),
            settled: OpNumber::default(),
            body: GroupBody::Here,
        };
        node.submit(Input::Peer { from: NodeId(2), message, payload: Bytes::new() });
        node.tick();
    }
    assert_eq!(resyncing(&node), [2, 0, 0]);
    assert!(!node.cores[1].is_idle(), "the slice that waits gets ticks");
    views[groups[0].0 as usize] = view(3, &[1], &[]);
    node.submit(full(map(2, views)));
    node.tick();
    assert_eq!(resyncing(&node), [1, 1, 0]);
}

/// Scrubs four blocks of every group at one block per second. Returns the groups in order, and the time taken in ms.
fn scrub_all(count: u32) -> (Vec<GroupId>, u64) {
    let mut node = Node::serving_with(count, Limits { scrub_rate: BLOCK as u64, ..Limits::default() }, one_member(1));
    for group in (0..GROUPS).map(GroupId) {
        let chunks = chunks_of(group).take(4).map(|chunk| (chunk, vec![7; BLOCK]));
        node.store.groups.entry(group).or_default().chunks.extend(chunks);
    }
    node.submit(Input::ScrubNow);
    let mut order = Vec::new();
    while order.len() < GROUPS as usize {
        assert!(node.now_ms < NOW_MS + 60_000, "only {order:?} were scrubbed in a minute");
        node.tick();
        let scrubs = combine::scrubs(node.cores.iter().map(|core| core.scrubs(at(node.now_ms))));
        assert!(scrubs.iter().filter(|scrub| scrub.running.is_some()).count() <= 1, "one scrub at a time");
        for scrub in scrubs {
            if scrub.last.is_none() {
                assert!(!node.cores[node.slices.of(scrub.group)].is_idle(), "a slice that waits gets ticks");
            } else if !order.contains(&scrub.group) {
                order.push(scrub.group);
            }
        }
    }
    (order, node.now_ms - NOW_MS)
}

#[test]
fn slices_scrub_one_group_at_a_time_in_the_nodes_order_and_at_its_whole_rate() {
    let (_, whole_ms) = scrub_all(1);
    let (order, sliced_ms) = scrub_all(3);
    assert!(whole_ms >= 30_000 && sliced_ms.abs_diff(whole_ms) <= 1_000, "{sliced_ms} ms, undivided {whole_ms} ms");
    // The first slice begins before the others have seen that their groups are due.
    assert!(order[1..].is_sorted(), "{order:?}");
}

#[test]
fn slices_take_turns_in_one_window_of_copies() {
    let among = slices(2);
    let limits = Limits { copy_bytes: 1, ..Limits::default() };
    let mut shared = SharedLimits::for_each_of(among, at(NOW_MS));
    let groups = [0, 1].map(|index| (0..2).map(GroupId).find(|group| among.of(*group) == index).expect("one each"));
    for (slice, group) in shared.iter_mut().zip(groups) {
        slice.pace(|pace| pace.want(CopyTicket { group, from: DISK, member: member(2), urgent: false }));
    }
    let mut next = |index: usize| -> Result<Permit, Option<GroupId>> {
        assert!(shared[index].pass(at(NOW_MS), &limits, false));
        match shared[index].next(Slice { index, among }, &limits) {
            Next::Here(ticket) => Ok(shared[index].pace(|pace| pace.permit(ticket, CHUNK_BYTES as usize, &limits))),
            Next::Elsewhere(group) => Err(Some(group)),
            Next::Nothing => Err(None),
        }
    };
    let first = next(0).expect("the first ticket");
    assert_eq!(next(1).err(), Some(None), "the other slice's copy fills the window");
    drop(first);
    assert_eq!([next(0).err(), next(0).err()], [Some(Some(groups[1])), Some(None)], "the next slice is told once");
    assert!(next(1).is_ok());
}
