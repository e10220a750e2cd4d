//! A model of one group with three disks: views, promotion and restart. It calls [`next_view`],
//! [`next_last_writable`] and [`Candidates::verdict`]. The storage nodes' side is reduced to whole operations.
//!
//! A run has one write and three faults, each the crash of one disk or of all. Disk 0 may once return empty, or as a copy
//! that was taken at any earlier moment.
//!
//! * Safety: every running member that is in sync holds the acknowledged write.
//! * Progress: all three disks are in sync again and the write is acknowledged. An operator may have to consent to a
//!   restart, but only after disk 0 was exchanged, and never to a loss.

use super::source::{Candidates, GroupRemedy, Presence};
use super::views::{lead_by_syncing, next_last_writable, next_view};
use crate::cluster::placement::Place;
use crate::command::ViewStep;
use crate::tables::cluster::{GroupRow, LastWritableRow};
use holdfast_checker::{Label, Protocol, Violated, assert_holds, changed, violates};
use holdfast_types::{DiskId, Epoch, GroupId, Incarnation, MapVersion, MemberId, NodeId, OpCount, OpNumber};
use holdfast_wire::evidence::{DiskEvidence, IncarnationRecord, Risk};
use holdfast_wire::map::View;

const GROUP: GroupId = GroupId(0);
const HOMES: [Place; 3] = [(NodeId(0), DiskId(0)), (NodeId(1), DiskId(0)), (NodeId(2), DiskId(0))];
const MIN_IN_SYNC: usize = 2;
const FAULTS: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    Comparison,
    OnlyInSyncLeads,
    PromotionCounts,
    LastWritable,
}

/// What a disk's directory holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Directory {
    /// A bit for each incarnation that it has been through.
    incarnations: u8,
    last: OpNumber,
    has_write: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Disk {
    directory: Directory,
    incarnation: u8,
    is_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Exchange {
    Possible,
    CopyTaken(Directory),
    Done,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    view: View,
    last_writable: Option<LastWritableRow>,
    disks: [Disk; 3],
    /// The member whose promotion the primary has requested in this view.
    promoting: Option<MemberId>,
    is_acknowledged: bool,
    exchange: Exchange,
    faults: u8,
}

fn at(member: MemberId) -> usize {
    member.node.0 as usize
}

impl State {
    fn member(&self, disk: usize) -> MemberId {
        MemberId { node: HOMES[disk].0, disk: DiskId(0), incarnation: Incarnation(self.disks[disk].incarnation.into()) }
    }

    fn runs(&self, member: MemberId) -> bool {
        self.disks[at(member)].is_running && self.member(at(member)) == member
    }

    /// Makes the primary's data and a new operation durable on the in-sync members and on `further`.
    fn replicate(&mut self, further: Option<MemberId>) {
        let Directory { last, has_write, .. } = self.disks[at(self.view.primary)].directory;
        let count = if last.epoch == self.view.epoch { last.count.next() } else { OpCount(1) };
        for member in self.view.in_sync.iter().copied().chain(further) {
            let directory = &mut self.disks[at(member)].directory;
            (directory.last, directory.has_write) = (OpNumber { epoch: self.view.epoch, count }, has_write);
        }
    }

    fn start(&mut self, disk: usize) {
        let disk = &mut self.disks[disk];
        (disk.incarnation, disk.is_running) = (disk.incarnation + 1, true);
        disk.directory.incarnations |= 1 << disk.incarnation;
    }

    /// Numbers the epochs in use from 1 without gaps. Only their order matters, so this merges equivalent states.
    fn renumber(&mut self) {
        let mut epochs = vec![&mut self.view.epoch];
        epochs.extend(self.disks.iter_mut().map(|disk| &mut disk.directory.last.epoch));
        epochs.extend(self.last_writable.as_mut().map(|row| &mut row.epoch));
        if let Exchange::CopyTaken(copy) = &mut self.exchange {
            epochs.push(&mut copy.last.epoch);
        }
        let used = epochs.iter().fold(1u64, |used, epoch| used | 1 << epoch.0);
        for epoch in epochs {
            epoch.0 = (used & ((1 << epoch.0) - 1)).count_ones().into();
        }
    }
}

/// The protocol, perhaps without one of its rules.
struct Group(Option<Rule>);

impl Group {
    fn has(&self, rule: Rule) -> bool {
        self.0 != Some(rule)
    }

    /// The state after shard 0 has applied view steps.
    fn apply(&self, state: &State, mut steps: Vec<ViewStep>) -> State {
        if !self.has(Rule::OnlyInSyncLeads) {
            lead_by_syncing(&state.view, &mut steps);
        }
        let Some(view) = next_view(&state.view, &steps, &HOMES) else { return state.clone() };
        let last_writable = next_last_writable(state.last_writable.as_ref(), &state.view, &view, &steps, MIN_IN_SYNC);
        let last_writable = last_writable.filter(|_| self.has(Rule::LastWritable));
        let mut next = State { view, last_writable, promoting: None, ..*state };
        next.renumber();
        next
    }

    fn verdict(&self, state: &State) -> GroupRemedy {
        let evidence = state.disks.map(|Disk { directory, incarnation, .. }| {
            let is_known = |earlier: &u8| directory.incarnations & 1 << earlier != 0;
            let record = |earlier: u8| IncarnationRecord { incarnation: Incarnation(earlier.into()), closed: false };
            let earlier = (1..incarnation).filter(is_known).map(record).collect();
            DiskEvidence { disk: DiskId(0), earlier, groups: vec![(GROUP, directory.last)] }
        });
        let presence = |(node, _): Place| match node.0 as usize {
            disk if state.disks[disk].is_running => {
                Presence::Present(state.member(disk).incarnation, Some(&evidence[disk]))
            }
            _ => Presence::Absent,
        };
        let row =
            GroupRow { view: state.view.clone(), changed: MapVersion(1), homes: HOMES.into(), leaving: Vec::new() };
        let (last_writable, unchecked) = (state.last_writable.as_ref(), !self.has(Rule::Comparison));
        Candidates {
            group: GROUP,
            row: &row,
            last_writable,
            presence,
            rolled_back: Vec::new(),
            may_be_outdated: false,
            unchecked,
        }
        .verdict()
    }

    fn leader_steps(&self, state: &State, steps: &mut Vec<(Label, State)>) {
        let view = &state.view;
        if !view.in_sync.iter().any(|member| state.runs(*member)) {
            let is_asked = state.exchange == Exchange::Done && state.disks.iter().all(|disk| disk.is_running);
            match self.verdict(state) {
                GroupRemedy::Restart { step, .. } => steps.push((("restart", 0), self.apply(state, vec![step]))),
                GroupRemedy::Blocked { step, why } if is_asked && why.risk == Risk::Unconfirmed => {
                    steps.push((("the operator consents", 0), self.apply(state, vec![step])));
                }
                GroupRemedy::Blocked { .. } | GroupRemedy::Undecided => {}
            }
            return;
        }
        let gone = view.members().filter(|member| !state.runs(*member)).map(|member| ViewStep::Remove { member });
        let back = (0..3).map(|disk| state.member(disk)).filter(|member| state.runs(*member) && !view.has(*member));
        let changes = gone.chain(back.map(|member| ViewStep::Add { member })).collect();
        steps.push((("view change", 0), self.apply(state, changes)));
        if let Some(member) = state.promoting {
            steps.push((("promotion", at(member)), self.apply(state, vec![ViewStep::Promote { member }])));
        }
    }

    fn primary_steps(&self, state: &State, steps: &mut Vec<(Label, State)>) {
        let (view, primary) = (&state.view, at(state.view.primary));
        let counted = state.promoting.filter(|_| self.has(Rule::PromotionCounts));
        if !view.in_sync.iter().copied().chain(counted).all(|member| state.runs(member)) {
            return;
        }
        if state.disks[primary].directory.last.epoch != view.epoch {
            return steps.push((("reconciliation", primary), changed(state, |next| next.replicate(None))));
        }
        if !state.is_acknowledged && view.in_sync.len() >= MIN_IN_SYNC {
            let next = changed(state, |next| {
                (next.disks[primary].directory.has_write, next.is_acknowledged) = (true, true);
                next.replicate(counted);
            });
            steps.push((("write", primary), next));
        }
        for member in view.syncing.iter().copied().filter(|member| state.runs(*member) && state.promoting.is_none()) {
            let next = changed(state, |next| {
                next.replicate(Some(member));
                next.promoting = Some(member);
            });
            steps.push((("resync", at(member)), next));
        }
    }
}

impl Protocol for Group {
    type State = State;

    fn starts(&self) -> Vec<State> {
        let last = OpNumber { epoch: Epoch(1), count: OpCount(1) };
        let directory = Directory { incarnations: 1 << 1, last, has_write: false };
        let members = HOMES.map(|(node, disk)| MemberId { node, disk, incarnation: Incarnation(1) });
        vec![State {
            view: View { epoch: Epoch(1), primary: members[0], in_sync: members.into(), syncing: Vec::new() },
            last_writable: None,
            disks: [Disk { directory, incarnation: 1, is_running: true }; 3],
            promoting: None,
            is_acknowledged: false,
            exchange: Exchange::Possible,
            faults: 0,
        }]
    }

    fn steps(&self, state: &State) -> Vec<(Label, State)> {
        let stopped = (0..3).filter(|disk| !state.disks[*disk].is_running);
        let mut steps = stopped.map(|disk| (("start", disk), changed(state, |next| next.start(disk)))).collect();
        self.leader_steps(state, &mut steps);
        self.primary_steps(state, &mut steps);
        steps
    }

    fn faults(&self, state: &State) -> Vec<(Label, State)> {
        let mut faults = Vec::new();
        let crash = |disks: &[usize]| {
            changed(state, |next| {
                disks.iter().for_each(|disk| next.disks[*disk].is_running = false);
                next.faults += 1;
            })
        };
        let exchange = |directory| {
            changed(state, |next| {
                (next.disks[0].directory, next.exchange) = (directory, Exchange::Done);
                next.start(0);
                next.renumber();
            })
        };
        if state.faults < FAULTS {
            let running = (0..3).filter(|disk| state.disks[*disk].is_running);
            faults.extend(running.map(|disk| (("crash", disk), crash(&[disk]))));
            faults.push((("power cut", 0), crash(&[0, 1, 2])));
        }
        match (state.exchange, state.disks[0].is_running) {
            (Exchange::Possible, false) => faults.push((("returns empty", 0), exchange(Directory::default()))),
            (Exchange::Possible, true) if state.faults < FAULTS => {
                let exchange = Exchange::CopyTaken(state.disks[0].directory);
                faults.push((("copy", 0), State { exchange, ..state.clone() }));
            }
            (Exchange::CopyTaken(copy), false) => faults.push((("returns as the copy", 0), exchange(copy))),
            (Exchange::Possible | Exchange::CopyTaken(_) | Exchange::Done, _) => {}
        }
        faults
    }

    fn is_safe(&self, state: &State) -> bool {
        let mut serving = state.view.in_sync.iter().filter(|member| state.runs(**member));
        !state.is_acknowledged || serving.all(|member| state.disks[at(*member)].directory.has_write)
    }

    fn is_finished(&self, state: &State) -> bool {
        state.is_acknowledged
            && (0..3).map(|disk| state.member(disk)).all(|m| state.runs(m) && state.view.in_sync.contains(&m))
    }
}

#[test]
fn a_group_keeps_its_write_and_heals_with_one_exchanged_disk() {
    assert_holds(Group(None), 2_000_000);
}

#[test]
fn a_group_loses_its_write_or_stops_without_any_one_of_its_rules() {
    for rule in [Rule::Comparison, Rule::OnlyInSyncLeads, Rule::PromotionCounts] {
        assert!(violates(Group(Some(rule)), Violated::Safety), "{rule:?}");
    }
    assert!(violates(Group(Some(Rule::LastWritable)), Violated::Progress));
}
