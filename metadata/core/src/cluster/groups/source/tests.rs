//! The verdict for each way in which the three disks of a group can come back.

use super::*;
use holdfast_types::{DiskId, Epoch, MapVersion, NodeId, OpCount};
use holdfast_wire::evidence::IncarnationRecord;
use holdfast_wire::map::View;

const GROUP: GroupId = GroupId(0);

/// A disk that was a member in incarnation 10. The numbers are the epoch and count of its last operation.
#[derive(Clone, Copy)]
enum Disk {
    Absent,
    Crashed(u64, u64),
    Closed(u64, u64),
    /// Restored from a copy that was taken before incarnation 10.
    Older(u64, u64),
    /// It was being resynced.
    Syncing(u64, u64),
    New,
    /// It has no map yet.
    Starting,
}
use Disk::*;

fn member(node: u64, incarnation: u64) -> MemberId {
    MemberId { node: NodeId(node), disk: DiskId(0), incarnation: Incarnation(incarnation) }
}

fn evidence(disk: Disk) -> DiskEvidence {
    let (record, closed, last) = match disk {
        Crashed(epoch, count) | Syncing(epoch, count) => (10, false, Some((epoch, count))),
        Closed(epoch, count) => (10, true, Some((epoch, count))),
        Older(epoch, count) => (5, true, Some((epoch, count))),
        New => (3, false, Some((0, 0))),
        Absent | Starting => (10, false, None),
    };
    let groups = last.map(|(epoch, count)| (GROUP, OpNumber { epoch: Epoch(epoch), count: OpCount(count) }));
    let earlier = vec![IncarnationRecord { incarnation: Incarnation(record), closed }];
    DiskEvidence { disk: DiskId(0), earlier, groups: groups.into_iter().collect() }
}

/// The verdict as text. `former` lists the other members of the last writable view, which had epoch 4.
fn verdict(in_sync: &[u64], former: &[u64], disks: [Disk; 3]) -> String {
    verdict_if(false, in_sync, former, disks)
}

fn verdict_if(may_be_outdated: bool, in_sync: &[u64], former: &[u64], disks: [Disk; 3]) -> String {
    let members = |nodes: &[u64]| nodes.iter().map(|node| member(*node, 10)).collect::<Vec<_>>();
    let syncing: Vec<u64> = (1..).zip(disks).filter(|(_, disk)| matches!(disk, Syncing(..))).map(|(n, _)| n).collect();
    let view = View {
        epoch: Epoch(6),
        primary: member(in_sync[0], 10),
        in_sync: members(in_sync),
        syncing: members(&syncing),
    };
    let homes = (1..=3).map(|node| (NodeId(node), DiskId(0))).collect();
    let row = GroupRow { view, changed: MapVersion(1), homes, leaving: Vec::new() };
    let writable = LastWritableRow { epoch: Epoch(4), members: members(&[in_sync, former].concat()) };
    let evidence = disks.map(evidence);
    let presence = |(node, _): Place| match disks[node.0 as usize - 1] {
        Absent => Presence::Absent,
        _ => Presence::Present(Incarnation(20), Some(&evidence[node.0 as usize - 1])),
    };
    let last_writable = (!former.is_empty()).then_some(&writable);
    let from = |step: ViewStep| match step {
        ViewStep::Reform { members } => format!("{:?}", members.iter().map(|m| m.node.0).collect::<Vec<_>>()),
        ViewStep::Replace { member } => format!("only {}", member.node.0),
        other => panic!("{other:?}"),
    };
    match (Candidates {
        group: GROUP,
        row: &row,
        last_writable,
        presence,
        rolled_back: Vec::new(),
        may_be_outdated,
        unchecked: false,
    })
    .verdict()
    {
        GroupRemedy::Undecided => "undecided".into(),
        GroupRemedy::Restart { step, is_final } => format!("{} {}", if is_final { "now" } else { "soon" }, from(step)),
        GroupRemedy::Blocked { step, why } => format!("{:?} {}", why.risk, from(step)),
    }
}

#[test]
fn a_clean_stop_proves_nothing_in_a_view_that_a_restore_could_not_confirm() {
    let verdict = |disks| verdict_if(true, &[1, 2, 3], &[], disks);
    assert_eq!(verdict([Closed(6, 8), Absent, Absent]), "Unconfirmed [1]");
    assert_eq!(verdict([Closed(6, 8), Crashed(7, 9), Crashed(7, 9)]), "now [2, 3]");
    assert_eq!(verdict_if(true, &[1], &[], [Closed(6, 8), Absent, Absent]), "now [1]");
}

#[test]
fn a_writable_group_restarts_from_the_newest_of_two_members() {
    for (disks, expected) in [
        ([Crashed(6, 9), Crashed(6, 9), Crashed(6, 9)], "now [1, 2, 3]"),
        ([Crashed(6, 8), Crashed(6, 9), Crashed(6, 9)], "now [2, 3]"),
        ([Crashed(6, 8), Crashed(6, 9), Absent], "soon [2]"),
        ([Older(5, 99), Crashed(6, 9), Absent], "soon [2]"),
        ([Older(6, 99), Crashed(6, 9), Absent], "Unconfirmed [2]"),
        ([Crashed(6, 8), Absent, Absent], "Unconfirmed [1]"),
        ([Crashed(6, 8), New, Absent], "Unconfirmed [1]"),
        ([Crashed(6, 8), New, New], "now [1]"),
        ([Crashed(6, 8), Starting, Crashed(6, 8)], "undecided"),
        ([Closed(6, 8), Absent, Absent], "soon [1]"),
        ([Closed(6, 8), Crashed(6, 9), Crashed(6, 8)], "now [1, 2]"),
        ([Older(2, 3), Absent, Absent], "DataLoss only 1"),
        ([Older(2, 3), Older(2, 4), New], "DataLoss only 2"),
        ([Absent, Absent, Absent], "undecided"),
    ] {
        assert_eq!(verdict(&[1, 2, 3], &[], disks), expected);
    }
}

#[test]
fn the_last_member_in_sync_is_checked_against_the_last_writable_view() {
    for (disks, expected) in [
        ([Crashed(4, 8), Absent, Crashed(4, 99)], "Unconfirmed [1]"),
        ([Crashed(4, 9), Crashed(4, 9), Absent], "now [1]"),
        ([Crashed(4, 8), Crashed(4, 9), Absent], "now only 2"),
        ([Older(2, 3), Closed(4, 9), Absent], "now only 2"),
        ([New, Crashed(4, 9), Absent], "now only 2"),
        ([Crashed(5, 9), Absent, Absent], "now [1]"),
        ([Closed(4, 8), Crashed(4, 9), Absent], "now [1]"),
        ([Absent, Closed(4, 9), Absent], "Unconfirmed only 2"),
        ([Absent, Absent, Crashed(2, 3)], "DataLoss only 3"),
    ] {
        assert_eq!(verdict(&[1], &[2], disks), expected);
    }
}

#[test]
fn a_single_replica_restarts_by_itself_unless_it_is_an_older_copy() {
    assert_eq!(verdict(&[1], &[], [Crashed(6, 8), Absent, Absent]), "now [1]");
    assert_eq!(verdict(&[1], &[], [Older(2, 3), Absent, Absent]), "DataLoss only 1");
}

#[test]
fn a_syncing_disk_is_the_last_choice_however_high_its_number() {
    assert_eq!(verdict(&[1], &[], [Absent, Older(2, 3), Syncing(6, 99)]), "DataLoss only 2");
}
