//! Chooses the disks that a group restarts from when no in-sync member has kept its incarnation.
//!
//! A disk may be back as an older copy of itself. Three checks expose it:
//! * *History.* A copy from before the listed incarnation began does not descend from it.
//! * *Position.* The journal of a later copy ends before the position in shard 0's timeline. That exposes even the copies
//!   of all members, unless they lack only their last second. The whole disk is then outdated, because any of its groups
//!   may have been written in that second.
//! * *Comparison.* A copy taken while the listed incarnation ran descends from it, but its last operation is lower than
//!   that of any member that kept its data. So a second member must be back, and only the members with the highest
//!   number stay in sync.
//!
//! A member needs no comparison if it stopped cleanly, if there is no other member to compare it with, or if its last
//! operation is from an epoch after the group's last writable view. While a group takes no writes, the members of its
//! last writable view count as well.

use crate::cluster::placement::Place;
use crate::command::{ViewStep, home};
use crate::tables::cluster::{GroupRow, LastWritableRow};
use holdfast_types::{GroupId, Incarnation, MemberId, OpNumber};
use holdfast_wire::evidence::{BlockedGroups, DiskEvidence, Risk};

/// What the leader knows of a disk now.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Presence<'a> {
    /// It is silent, failed or hung, and may come back.
    Absent,
    /// It serves in this incarnation. A node of release 0.1.0 sends no evidence.
    Present(Incarnation, Option<&'a DiskEvidence>),
}

/// What can be done for a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GroupRemedy {
    /// No copy is reachable, or a node has yet to report.
    Undecided,
    /// The step loses no data. Unless `is_final`, more in-sync members may return, and waiting spares them a resync.
    Restart { step: ViewStep, is_final: bool },
    /// The step needs an operator's consent.
    Blocked { step: ViewStep, why: BlockedGroups },
}

/// A disk that is back.
#[derive(Clone, Copy, Debug)]
struct Replica {
    /// In its current incarnation.
    member: MemberId,
    last: OpNumber,
    trust: Trust,
}

/// What a disk's history says. Ordered by trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trust {
    /// It holds nothing of any group.
    Empty,
    /// It holds data, but does not descend from the member, or lacks some of its writes.
    Outdated,
    /// It descends from the member.
    Descends,
    /// It holds every acknowledged write, whatever other members hold.
    Complete,
}

/// A group whose members in sync have all lost their incarnations.
pub(crate) struct Candidates<'a, F> {
    pub(crate) group: GroupId,
    pub(crate) row: &'a GroupRow,
    pub(crate) last_writable: Option<&'a LastWritableRow>,
    pub(crate) presence: F,
    /// The members whose disks are back with less than they have written.
    pub(crate) rolled_back: Vec<MemberId>,
    /// A metadata restore has taken the view from its backup, so the others may have gone on after a clean stop.
    pub(crate) may_be_outdated: bool,
    /// Injected bug: every disk that descends from a member counts as complete.
    pub(crate) unchecked: bool,
}

impl<'a, F: Fn(Place) -> Presence<'a>> Candidates<'a, F> {
    /// Applies the checks described in the module header.
    pub(crate) fn verdict(&self) -> GroupRemedy {
        self.decide().unwrap_or(GroupRemedy::Undecided)
    }

    fn decide(&self) -> Option<GroupRemedy> {
        let in_sync = &self.row.view.in_sync;
        let is_former = |member: &MemberId| {
            self.row.kept().contains(&home(*member)) && in_sync.iter().all(|listed| home(*listed) != home(*member))
        };
        let former = self.last_writable.iter().flat_map(|row| &row.members).copied().filter(is_former);
        let members: Vec<MemberId> = in_sync.iter().copied().chain(former).collect();
        let mut back = Vec::new();
        let mut absent = Vec::new();
        for listed in &members {
            match (self.presence)(home(*listed)) {
                Presence::Absent => absent.push(home(*listed)),
                Presence::Present(incarnation, evidence) => back.push(self.replica(*listed, incarnation, evidence)?),
            }
        }
        let is_in_sync = |place: Place| in_sync.iter().any(|listed| home(*listed) == place);
        let is_complete = back.iter().any(|replica| replica.trust == Trust::Complete);
        let trusted = back.iter().filter(|replica| replica.trust >= Trust::Descends);
        // If a member is complete, ignore former members. One of them may hold an unacknowledged write that reads from
        // the complete member have already shown to be absent.
        let trusted: Vec<&Replica> =
            trusted.filter(|replica| !is_complete || is_in_sync(home(replica.member))).collect();
        let Some(newest) = trusted.iter().map(|replica| replica.last).max() else {
            let step = self.newest_copy()?;
            return Some(GroupRemedy::Blocked { step, why: blocked(Risk::DataLoss, absent, &back) });
        };
        let whole = trusted.iter().filter(|replica| replica.last == newest || replica.trust == Trust::Complete);
        let (listed, former): (Vec<_>, Vec<_>) =
            whole.map(|replica| replica.member).partition(|member| is_in_sync(home(*member)));
        let step = match former.first() {
            Some(member) if listed.is_empty() => ViewStep::Replace { member: *member },
            _ => ViewStep::Reform { members: listed },
        };
        let missing = absent.iter().filter(|place| is_in_sync(**place)).count();
        let is_compared = back.iter().filter(|replica| replica.trust > Trust::Empty).count() >= 2;
        // A disk that cannot prove its history never wins, but a higher number on it shows that the trusted disks are
        // incomplete.
        let is_contradicted = back.iter().any(|replica| replica.last > newest);
        let is_confirmed = is_complete || (!is_contradicted && (is_compared || absent.is_empty()));
        Some(if missing < in_sync.len() && is_confirmed {
            GroupRemedy::Restart { step, is_final: missing == 0 }
        } else {
            GroupRemedy::Blocked { step, why: blocked(Risk::Unconfirmed, absent, &back) }
        })
    }

    /// What the disk of a member proves; `None` until its node has reported the group.
    fn replica(&self, listed: MemberId, incarnation: Incarnation, evidence: Option<&DiskEvidence>) -> Option<Replica> {
        let member = MemberId { incarnation, ..listed };
        let is_listed = self.row.view.in_sync.contains(&listed);
        let Some(evidence) = evidence else {
            let trust = if is_listed && compat::is_later(listed, incarnation) { Trust::Complete } else { Trust::Empty };
            return Some(Replica { member, last: OpNumber::default(), trust });
        };
        let last = evidence.last(self.group)?;
        let record = evidence.record(listed.incarnation).filter(|_| !self.rolled_back.contains(&listed));
        let served_since =
            self.last_writable.is_some_and(|row| row.members.contains(&listed) && last.epoch > row.epoch);
        let trust = match record {
            Some(record)
                if is_listed && ((record.closed && !self.may_be_outdated) || served_since || self.unchecked) =>
            {
                Trust::Complete
            }
            Some(_) => Trust::Descends,
            None if incarnation == listed.incarnation => Trust::Descends,
            None if evidence.groups.iter().all(|(_, last)| *last == OpNumber::default()) => Trust::Empty,
            None => Trust::Outdated,
        };
        Some(Replica { member, last, trust })
    }

    /// The step that restarts the group from the reachable disk with the highest number, whatever its history. A
    /// syncing disk has a high number but may lack any part of the data, so it ranks below every other non-empty disk.
    fn newest_copy(&self) -> Option<ViewStep> {
        let copy = |(node, disk): Place| match (self.presence)((node, disk)) {
            Presence::Present(incarnation, evidence) => {
                let last = evidence?.last(self.group)?;
                let is_syncing = self.row.view.syncing.iter().any(|member| home(*member) == (node, disk));
                Some((last > OpNumber::default() && !is_syncing, last, MemberId { node, disk, incarnation }))
            }
            Presence::Absent => None,
        };
        let (.., member) = self.row.kept().into_iter().filter_map(copy).max()?;
        Some(ViewStep::Replace { member })
    }
}

fn blocked(risk: Risk, absent: Vec<Place>, back: &[Replica]) -> BlockedGroups {
    let outdated = back.iter().filter(|replica| replica.trust <= Trust::Outdated);
    BlockedGroups { risk, groups: 1, absent, outdated: outdated.map(|replica| home(replica.member)).collect() }
}

/// Sums up blocked groups: one entry for each risk, with each disk named once.
pub(crate) fn summary(groups: impl Iterator<Item = BlockedGroups>) -> Vec<BlockedGroups> {
    let mut sums: Vec<BlockedGroups> = Vec::new();
    for one in groups {
        let Some(sum) = sums.iter_mut().find(|sum| sum.risk == one.risk) else {
            sums.push(one);
            continue;
        };
        sum.groups += one.groups;
        for (all, more) in [(&mut sum.absent, one.absent), (&mut sum.outdated, one.outdated)] {
            all.extend(more);
            all.sort_unstable();
            all.dedup();
        }
    }
    sums
}

/// Storage nodes of release 0.1.0.
mod compat {
    use holdfast_types::{Incarnation, MemberId};

    /// They report only their incarnation, which rises with each start and is lower on a wiped disk.
    pub(super) fn is_later(listed: MemberId, incarnation: Incarnation) -> bool {
        incarnation > listed.incarnation
    }
}

#[cfg(test)]
mod tests;
