//! Invariant checks for simulators and tests: within a core ([`check`]) and across a group ([`replicas_equal`]).
//!
//! The cost of [`check`] is proportional to the pending work.

use crate::group::base::{Base, Tag};
use crate::group::pipeline::Pipeline;
use crate::group::{Group, Role};
use crate::node::StorageCore;
use holdfast_types::{ChunkKey, Epoch, GroupId, InjectedBug, MemberId, OpCount, OpNumber};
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
                core.node_state.active.contains(&id) || primary.is_serving() && primary.pipeline.ops.is_empty(),
                "{id}: would sleep with work pending"
            );
            assert!(primary.repairs.holds_are_counted(), "{id}: a chunk is held exactly while it is copied");
            check_pipeline(core, base, &primary.pipeline);
            if primary.is_serving() {
                check_serving(base, &primary.pipeline);
            }
        }
    }
}

/// What holds of a pipeline in every phase.
fn check_pipeline(core: &StorageCore, base: &Base, pipeline: &Pipeline) {
    let id = base.group;
    let window: usize = pipeline.ops.values().map(|op| op.change.bytes()).sum();
    assert_eq!(pipeline.window_bytes, window, "{id}: the window is counted");
    for (count, op) in &pipeline.ops {
        assert_eq!(op.number, base.number(*count), "{id}: an operation has a number of another epoch");
        assert!(op.number <= base.last, "{id}: {} was not given to the disk", op.number);
        assert!(op.request.is_none_or(|request| core.node_state.owes(request)), "{id}: {count} is answered early");
    }
    for (key, count) in &pipeline.index {
        let is_pending = pipeline.ops.get(count).is_some_and(|op| op.origin.key() == *key);
        assert!(is_pending, "{id}: a retry of {key:?} would join {count}, which is not its operation");
    }
    for (member, stream) in &pipeline.streams {
        assert!(base.view.has(*member) && *member != base.me, "{id}: a stream to {member}, which is no member");
        assert!(stream.acked_count < pipeline.next_count, "{id}: {member} holds an operation without a number");
        stream.check();
    }
    assert!(pipeline.promoting.keys().all(|member| base.view.syncing.contains(member)), "{id}: promotes a stranger");
}

/// The invariants in the header of `group/pipeline.rs`.
fn check_serving(base: &Base, pipeline: &Pipeline) {
    let (id, committed) = (base.group, pipeline.committed);
    assert!(committed.max(pipeline.hold) < pipeline.next_count, "{id}: committed or held without a number");
    // A new epoch renumbers the pending operations, so the counts just above `committed` may be unused.
    let first = pipeline.ops.keys().next().copied().unwrap_or(committed.next());
    assert!(first > committed, "{id}: {first} is committed and still pending");
    let from_first = (first.0..pipeline.next_count.0).map(OpCount);
    assert!(pipeline.ops.keys().copied().eq(from_first), "{id}: a count from {first} on is not pending");
    assert!(base.settled <= base.number(committed), "{id}: settled beyond committed");
    assert!(pipeline.fences.iter().all(|(_, count)| *count > committed), "{id}: a fence waits for a committed count");
    let applying = base.tags().filter_map(|tag| if let Tag::Own(count) = tag { Some(count) } else { None });
    let unwritten = pipeline.ops.iter().filter(|(_, op)| !op.local_done).map(|(count, _)| *count);
    assert!(unwritten.eq(applying), "{id}: the disk has other operations in flight than the pipeline waits for");
    for (member, stream) in &pipeline.streams {
        let lacked = pipeline.ops.keys().copied().filter(|count| *count > stream.acked_count);
        assert!(
            stream.counts().filter(|count| *count > committed).eq(lacked),
            "{id}: {member} would miss an operation"
        );
    }
    for member in Pipeline::others(base).chain(pipeline.promoting.keys().copied()) {
        let held = pipeline.streams.get(&member).map(|stream| stream.acked_count);
        assert!(held >= Some(committed), "{id}: {committed} is committed, but {member} counts and holds {held:?}");
    }
}

/// A core's state of one group, for cluster-wide checkers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    /// Which group.
    pub group: GroupId,
    /// This member.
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
        let (epoch, member) = (group.base.view.epoch, group.base.me);
        if primary.is_serving()
            && let Some(other) = serving.insert((*id, epoch), member)
        {
            return Err(format!("{id} is served in {epoch} by {other} and {member}"));
        }
    }
    Ok(())
}

/// Checks that all members hold the same chunks and bytes. Call it with no operation pending, and pass each member's
/// durable chunks without the empty ones.
///
/// # Errors
/// Names the first difference.
pub fn replicas_equal(group: GroupId, held: Vec<(MemberId, BTreeMap<ChunkKey, Vec<u8>>)>) -> Result<(), String> {
    let mut members = held.into_iter();
    let Some((first, want)) = members.next() else { return Ok(()) };
    for (member, have) in members {
        for chunk in want.keys().chain(have.keys()) {
            let (a, b) = (want.get(chunk), have.get(chunk));
            if a != b {
                let length = |content: Option<&Vec<u8>>| content.map_or(0, Vec::len);
                return Err(format!(
                    "{group} {chunk}: {first} has {} bytes, {member} {}, and they differ",
                    length(a),
                    length(b)
                ));
            }
        }
    }
    Ok(())
}
