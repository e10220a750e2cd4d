//! A node with several slices: how groups spread, and that the node acts and reports as one.

use super::authority::{DISK, VOLUME};
use super::rig::{BYTE, CHUNK, SESSION, member, view};
use super::world::at;
use crate::api::{Config, Effect, Input, Limits};
use crate::combine::{self, Acknowledgements};
use crate::lineage::Lineage;
use crate::local::{GroupState, LocalCommand, LocalError, LocalOutcome, Ticket};
use crate::node::StorageCore;
use crate::pace::{Permit, Turn};
use crate::pacer::{Next, Pacer};
use crate::slice::{Route, Slice, Slices};
use bytes::Bytes;
use holdfast_types::checksum::piece_sums;
use holdfast_types::limits::CHUNK_BYTES;
use holdfast_types::{
    Epoch, GroupId, Incarnation, InjectedBugs, MapVersion, MemberId, NodeId, OpCount, OpNumber, Sequence,
    SnapshotNumber, Term,
};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest};
use holdfast_wire::credential::Caller;
use holdfast_wire::evidence::IncarnationRecord;
use holdfast_wire::map::{ClusterMap, MapUpdate, SessionGrant, View};

const GROUPS: u32 = 8;
const NOW_MS: u64 = 10_000;

fn slices(count: u32) -> Slices {
    Slices::new(count).expect("a valid count")
}

fn map(version: u64, views: Vec<View>) -> ClusterMap {
    let (version, session_newest) = (MapVersion(version), SESSION);
    let mut map = ClusterMap { version, replicas: 1, min_in_sync: 1, views, session_newest, ..ClusterMap::default() };
    map.sessions.insert(SESSION, SessionGrant { volume: VOLUME, read_only: false });
    map
}

/// A map in which node 1 has every group to itself.
fn alone(version: u64) -> ClusterMap {
    map(version, vec![view(2, &[1], &[]); GROUPS as usize])
}

fn full(map: ClusterMap) -> Input {
    Input::Map(MapUpdate::Full(Box::new(map)))
}

/// Node 1, whose disk works only when the test says so.
struct Node {
    slices: Slices,
    cores: Vec<StorageCore>,
    acknowledgements: Acknowledgements,
    acknowledged: MapVersion,
    pending: Vec<(Ticket, LocalCommand)>,
    others: Vec<Effect>,
}

impl Node {
    fn new(count: u32, incarnation: u64, lineage: Lineage, stored: &[GroupState]) -> Self {
        let (slices, disks) = (slices(count), vec![(DISK, Incarnation(incarnation))]);
        let (bugs, limits) = (InjectedBugs::default(), Limits::default());
        let config = Config { node: NodeId(1), disks, lineage, seed: 0, bugs, limits, scrubbed: Vec::new() };
        let stored: Vec<_> = stored.iter().map(|state| (DISK, state.clone())).collect();
        Self {
            slices,
            cores: StorageCore::sliced(&config, &stored, slices, at(NOW_MS)),
            acknowledgements: Acknowledgements::new(slices),
            acknowledged: MapVersion(0),
            pending: Vec::new(),
            others: Vec::new(),
        }
    }

    /// Three slices that serve all groups, at map 1.
    fn serving() -> Self {
        let mut node = Self::new(3, 1, Lineage::default(), &[]);
        node.submit(Input::LeaderHeard { sent_at: at(NOW_MS) });
        node.submit(full(alone(1)));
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
            Route::All => (0..self.cores.len()).for_each(|slice| self.step(slice, input.clone())),
        }
    }

    fn step(&mut self, slice: usize, input: Input) {
        let mut effects = Vec::new();
        self.cores[slice].step(at(NOW_MS), input, &mut effects);
        crate::invariants::check(&self.cores[slice]);
        for effect in effects {
            match effect {
                Effect::Local { ticket, command, .. } => self.pending.push((ticket, command)),
                Effect::Relay(input) => self.submit(*input),
                Effect::Acknowledged(version) => {
                    self.acknowledged = self.acknowledgements.note(slice, version).unwrap_or(self.acknowledged);
                }
                other => self.others.push(other),
            }
        }
    }

    /// Completes all commands as an empty disk would.
    fn sync(&mut self) {
        while !self.pending.is_empty() {
            let (ticket, command) = self.pending.remove(0);
            let outcome = match command {
                LocalCommand::Apply(_) => LocalOutcome::Applied,
                LocalCommand::ChangesAbove { .. } => LocalOutcome::Changes { changed: Vec::new() },
                other => panic!("{other:?} was not expected"),
            };
            self.submit(Input::LocalDone { ticket, result: Ok(outcome) });
        }
    }

    /// Starts a write. Returns its disk command.
    fn write(&mut self) -> Ticket {
        let request = ChunkRequest {
            session: SESSION,
            sequence: Sequence(1),
            floor: Sequence(0),
            map_min: MapVersion(0),
            term: Term(0),
            snapshot: SnapshotNumber(0),
            group: GroupId::of(CHUNK.volume, CHUNK.inode, CHUNK.index, GROUPS),
            epoch: Epoch(2),
            contended: false,
            ends: false,
            repeated: false,
            op: ChunkOp::Write { chunk: CHUNK, offset: 0, sums: piece_sums(0, BYTE) },
        };
        let (payload, deadline) = (Bytes::from_static(BYTE), at(2 * NOW_MS));
        self.submit(Input::Request { id: 1, from: Caller::Client, request, payload, deadline });
        self.pending.first().expect("the write went to the disk").0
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
            groups.for_each(|group| sizes[slices(count).of(GroupId(group))] += 1);
            (*sizes.iter().min().expect("a slice"), *sizes.iter().max().expect("a slice"))
        };
        for (set, groups) in [(0, 8), (0, 128), (2, 16), (5, 1024)] {
            let (least, most) = range(&mut (0..groups).map(|number| (set << 16) + number));
            assert!(most - least <= 1, "{count} slices have {least} to {most} of {groups} groups");
        }
        for nodes in 2..=8 {
            let (least, most) = range(&mut (0..100 * count).map(|turn| turn * nodes));
            assert!(least >= 50 && most <= 150, "{count} slices, {nodes} nodes: {least} to {most} primaries");
        }
    }
    assert_eq!([1, 3, 4, 9, 64].map(|processors| Slices::for_processors(processors).count()), [1, 1, 2, 4, 8]);
}

#[test]
fn a_map_is_acknowledged_only_when_every_slice_has_passed_its_fences() {
    let mut node = Node::serving();
    (0..2).for_each(|slice| node.step(slice, full(alone(2))));
    assert_eq!(node.acknowledged, MapVersion(1), "the third slice lags");
    node.step(2, full(alone(2)));
    assert_eq!(node.acknowledged, MapVersion(2));

    node.write();
    let mut ended = alone(3);
    ended.sessions.clear();
    node.submit(full(ended));
    assert_eq!(node.acknowledged, MapVersion(2), "one slice still writes for the session");
    node.sync();
    assert_eq!(node.acknowledged, MapVersion(3));
    assert_eq!(node.count(|effect| matches!(effect, Effect::SessionEnded(_))), 1);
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
        GroupState { group: GroupId(group), last, settled: last, complete: true }
    };
    let stored: Vec<GroupState> = (0..GROUPS).map(state).collect();
    Node::new(count, 100, Lineage::new(MapVersion(4), [(DISK, records)]), &stored)
}

#[test]
fn slices_report_the_evidence_and_groups_of_an_undivided_node() {
    let earlier = |life: u64| {
        let old = MemberId { incarnation: Incarnation(life), ..member(1) };
        View { epoch: Epoch(2), primary: old, in_sync: vec![old], syncing: Vec::new() }
    };
    let input = full(map(5, (1..=u64::from(GROUPS)).map(earlier).collect()));
    let (mut whole, mut sliced) = (restarted(1), restarted(3));
    whole.submit(input.clone());
    let (evidence, held) = (whole.cores[0].evidence(), whole.cores[0].held());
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
fn the_limits_of_the_slices_add_up_to_the_nodes() {
    let whole = Limits::default();
    for count in [1, 2, 4, 8] {
        let node = Node::new(count, 1, Lineage::default(), &[]);
        let sum = |of: fn(&Limits) -> usize| node.cores.iter().map(|core| of(&core.config.limits)).sum::<usize>();
        assert_eq!(sum(|limits| limits.node_bytes), whole.node_bytes);
        assert_eq!(sum(|limits| limits.resyncs), whole.resyncs);
        assert_eq!(sum(|limits| limits.scrub_rate as usize), whole.scrub_rate as usize);
    }
    let least = slices(Slices::MAX).divide(&whole);
    assert!(least.resyncs > 0 && least.node_bytes >= whole.window_bytes);
}

#[test]
fn slices_take_turns_in_one_window_of_copies() {
    let (among, limits) = (slices(2), Limits { copy_bytes: 1, ..Limits::default() });
    let mut pacers = Pacer::for_each_of(among);
    let groups = [0, 1].map(|index| (0..2).map(GroupId).find(|group| among.of(*group) == index).expect("one each"));
    for (pacer, group) in pacers.iter_mut().zip(groups) {
        pacer.pace(|pace| pace.want(Turn { group, from: DISK, member: member(2), urgent: false }));
    }
    let mut next = |index: usize| -> Result<Permit, Option<GroupId>> {
        assert!(pacers[index].pass(at(NOW_MS), &limits, false));
        match pacers[index].next(Slice { index, among }, &limits) {
            Next::Here(turn) => Ok(pacers[index].pace(|pace| pace.permit(turn, CHUNK_BYTES as usize, &limits))),
            Next::Elsewhere(group) => Err(Some(group)),
            Next::Nothing => Err(None),
        }
    };
    let first = next(0).expect("the first turn");
    assert_eq!(next(1).err(), Some(None), "the other slice's copy fills the window");
    drop(first);
    assert_eq!([next(0).err(), next(0).err()], [Some(Some(groups[1])), Some(None)], "the next slice is told once");
    assert!(next(1).is_ok());
}
