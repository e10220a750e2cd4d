//! Invariant checks for simulators and tests: within a core ([`check`]) and across a group ([`one_primary`]).
//!
//! The cost of [`check`] is proportional to the pending work.

use crate::group::{Group, Role};
use crate::node::StorageCore;
use holdfast_types::{Epoch, GroupId, InjectedBug, MemberId, OpNumber};
use std::collections::BTreeMap;

/// Asserts the invariants of one core between two steps.
///
/// # Panics
/// If an invariant is broken, which is a bug.
pub fn check(core: &StorageCore) {
    let may_halt = core.config.bugs.has(InjectedBug::AssertionFails);
    assert!(core.counters().halts == 0 || may_halt, "a replica has halted after a failed assertion");
    for (id, group) in &core.replicas.current {
        assert!(core.node_state.slice.owns(*id), "{id} belongs to another slice");
        check_group(core, *id, group);
    }
    let has_pending = |id| match core.replicas.current.get(&id).map(|group| &group.role) {
        Some(Role::Primary(primary)) => primary.pipeline.has_pending(),
        Some(Role::Outside | Role::Member(_) | Role::Failed) | None => false,
    };
    core.node_state.fairness.check(has_pending);
    let (bytes, fences) = core.replicas.totals();
    assert_eq!(core.node_state.shared.bytes_here(), bytes, "bytes of open changes are counted");
    assert_eq!(core.node_state.fences, fences, "the groups that each fence waits for are counted");
    assert!(fences.keys().all(|fence| core.acknowledged() < fence.version), "an open fence is acknowledged");
    assert!(core.acknowledged() <= core.map_version(), "no map is acknowledged before it is there");
    assert!(core.node_state.between_disks.is_empty(), "a message between disks is left over");
}

fn check_group(core: &StorageCore, id: GroupId, group: &Group) {
    let base = &group.base;
    assert!(base.settled.epoch <= base.view.epoch, "{id}: settled {} in {}", base.settled, base.view.epoch);
    assert_eq!(base.applying, base.tags().filter(|tag| tag.is_apply()).count(), "{id}: changes in flight are counted");
    match &group.role {
        Role::Outside | Role::Failed => {}
        Role::Member(member) => {
            assert!(base.view.has(base.me) && base.view.primary != base.me, "{id}: not a member of its view");
            let may_read = base.view.in_sync.contains(&base.me) && base.settled.epoch == base.view.epoch;
            assert!(may_read || member.reads.in_flight() == 0, "{id}: reads although it may lack acknowledged writes");
            assert!(member.in_order(), "{id}: the stream is out of order");
        }
        Role::Primary(primary) => {
            assert!(base.view.in_sync.contains(&base.me) && base.view.primary == base.me, "{id}: not its primary");
            assert!(
                core.node_state.active.contains(&id) || primary.is_serving() && !primary.pipeline.has_pending(),
                "{id}: would sleep with work pending"
            );
            assert!(primary.repairs.holds_are_counted(), "{id}: a chunk is held exactly while it is copied");
            primary.pipeline.check(base, &core.node_state);
        }
    }
}

/// A core's state of one group, for cluster-wide checkers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    pub group: GroupId,
    pub member: MemberId,
    /// The epoch that it is in.
    pub epoch: Epoch,
    /// It is the primary and serves.
    pub serving: bool,
    /// What it knows to be settled.
    pub settled: OpNumber,
}

/// All groups of a core that are in a view.
pub fn observe(core: &StorageCore) -> Vec<Observed> {
    let listed =
        core.replicas.current.iter().filter(|(_, group)| matches!(group.role, Role::Member(_) | Role::Primary(_)));
    let observed = listed.map(|(id, group)| Observed {
        group: *id,
        member: group.base.me,
        epoch: group.base.view.epoch,
        serving: matches!(&group.role, Role::Primary(primary) if primary.is_serving()),
        settled: group.base.settled,
    });
    observed.collect()
}

/// At most one member serves a group in one epoch.
///
/// # Errors
/// Names the two that do.
pub fn one_primary<'a>(cores: impl Iterator<Item = &'a StorageCore>) -> Result<(), String> {
    let mut serving: BTreeMap<(GroupId, Epoch), MemberId> = BTreeMap::new();
    for (id, group) in cores.flat_map(|core| &core.replicas.current) {
        let Role::Primary(primary) = &group.role else { continue };
        let epoch = group.base.view.epoch;
        let member = group.base.me;
        if primary.is_serving()
            && let Some(other) = serving.insert((*id, epoch), member)
        {
            return Err(format!("{id} is served in {epoch} by {other} and {member}"));
        }
    }
    Ok(())
}
