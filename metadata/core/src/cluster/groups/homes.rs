//! Replicated group placement. Homes move, and a former home counts until every new home is in sync.
//!
//! ```text
//! group:  at home ──rehome──▶ moving: the new disk resyncs, the old one stays ──every home in sync──▶ at home
//! node:   In ◀──▶ Draining ──▶ Leaving ──nothing is left on it──▶ Gone            In ──▶ Leaving
//! ```
//! * Every member of a view is on a current or former home of the group.
//! * A former home is dropped only when every home is in sync and the view has no other member. Only then may the disk
//!   remove its replica.
//! * A node that is `Gone` holds nothing, and its id is never reused.

use super::pools::Pool;
use super::sets;
use crate::cluster::Cluster;
use crate::cluster::map::deltas::Change;
use crate::cluster::placement::Place;
use crate::cluster::placement::moves::Placed;
use crate::command::{Move, ViewStep, home};
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::cluster::{self as rows, GroupRow, NodeRow};
use crate::txn::Txn;
use holdfast_types::{GroupId, NodeId, SetId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::metadata::{MetadataError, Response};
use std::collections::BTreeSet;

impl GroupRow {
    /// The row as input to placement.
    pub(crate) fn placed(&self) -> Placed<'_> {
        Placed { homes: &self.homes, leaving: &self.leaving, view: &self.view, held: &[] }
    }

    /// Whether every home is in sync.
    pub(crate) fn is_at_home(&self) -> bool {
        self.placed().is_at_home()
    }

    /// Drops the former homes once they are no longer needed. Returns whether it did.
    pub(crate) fn settle(&mut self) -> bool {
        let done = !self.leaving.is_empty()
            && self.is_at_home()
            && self.view.members().all(|member| self.homes.contains(&home(member)));
        if done {
            self.leaving.clear();
        }
        done
    }

    /// Filters out steps that would add a disk that the group has left.
    pub(crate) fn sound(&self, steps: &[ViewStep]) -> Vec<ViewStep> {
        let kept = |step: &&ViewStep| match step {
            ViewStep::Add { member } | ViewStep::Replace { member } => {
                self.homes.contains(&home(*member)) || self.leaving.contains(&home(*member))
            }
            ViewStep::Remove { .. } | ViewStep::Promote { .. } | ViewStep::Lead { .. } | ViewStep::Reform { .. } => {
                true
            }
        };
        steps.iter().filter(kept).cloned().collect()
    }
}

impl Cluster {
    /// Storage nodes that are not gone.
    pub(crate) fn present(&self) -> impl Iterator<Item = (&NodeId, &NodeRow)> {
        self.node_visits.of(self.nodes.iter()).filter(|(_, row)| row.place != StoragePlace::Gone)
    }

    /// Whether a node was permanently removed.
    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|row| row.place == StoragePlace::Gone)
    }

    /// Whether a group is kept on a node.
    pub(crate) fn is_used(&self, node: NodeId) -> bool {
        self.groups.of(node).next().is_some()
    }

    /// Applies the moves that are still valid.
    pub(crate) fn rehome(&mut self, txn: &mut Txn<'_>, context: &mut Context<'_>, moves: &[Move]) -> Response {
        let mut change = Change::default();
        for Move { group, from, to } in moves {
            let used = self.nodes.get(&to.0).is_some_and(|node| {
                node.place == StoragePlace::In && node.record.disks.iter().any(|disk| disk.id == to.1)
            });
            let Some(row) = self.groups.get(*group) else { continue };
            if !used || self.pool_of(*to) != Pool::Numbered(group.set().pool()) || !row.placed().may_move(*from, *to) {
                continue;
            }
            let is_needless = self.is_needless(*group, row, *from);
            let mut row = row.clone();
            let at = row.homes.iter().position(|place| place == from).expect("the move names an existing home");
            row.homes[at] = *to;
            row.leaving.retain(|place| place != to);
            row.leaving.extend((!is_needless).then_some(*from));
            row.settle();
            txn.put(rows::group(*group), &row);
            change.homes.push((*group, row.kept()));
            self.groups.put(*group, row);
            context.counters.rehomed += 1;
        }
        if !change.homes.is_empty() {
            self.publish(txn, context, change);
        }
        Response::Done
    }

    /// Whether a home on a drained node never got the group's data. As a former home it would hold up the drain for as
    /// long as the group is lost. The default set keeps such homes, as release 0.1.0 does when it applies the move.
    fn is_needless(&self, group: GroupId, row: &GroupRow, place: Place) -> bool {
        let mut former = self.last_writable.get(&group).into_iter().flat_map(|last| &last.members);
        group.set() != SetId::DEFAULT
            && row.placed().is_left_behind()
            && self.nodes.get(&place.0).is_some_and(|node| node.place != StoragePlace::In)
            && former.all(|member| home(*member) != place)
    }

    /// Sets a storage node's placement state.
    pub(crate) fn place_storage(&mut self, txn: &mut Txn<'_>, node: NodeId, place: StoragePlace) -> Applied<Response> {
        let invalid = |reason: String| Err(Fail::Refused(MetadataError::Invalid { reason }));
        let Some(row) = self.nodes.get(&node) else { return invalid(format!("there is no storage node {}", node.0)) };
        if row.place == place || (row.place == StoragePlace::Gone && place != StoragePlace::In) {
            return Ok(Response::Done);
        }
        if row.place == StoragePlace::Gone {
            return invalid(format!(
                "storage node {} was removed permanently; give a new node an id that was never used",
                node.0
            ));
        }
        if matches!(row.place, StoragePlace::Leaving { .. }) && place == StoragePlace::Draining {
            return invalid(format!("storage node {} is already being removed, which also drains it", node.0));
        }
        // Dead nodes do not count as remaining replicas, unless the node being removed is dead too.
        let there = |other: &NodeRow| other.record.alive || !row.record.alive;
        // A node that is drained, or a disk that changes its pool, keeps its groups for as long as the pool needs it. So
        // neither must keep a dead node from being replaced.
        let has_pools = Revision::Pools.holds_at(self.level());
        let is_needed = |id| has_pools && !row.record.alive && self.is_used(id);
        let in_use = |(id, other): &(&NodeId, &NodeRow)| match other.place {
            _ if **id == node => false,
            StoragePlace::In => there(other),
            StoragePlace::Draining | StoragePlace::Leaving { .. } => other.record.alive && is_needed(**id),
            StoragePlace::Gone => false,
        };
        let successor =
            match place {
                StoragePlace::In => return Ok(self.put_place(txn, node, place)),
                StoragePlace::Gone => return invalid(
                    "a storage node cannot be marked as gone directly: remove it, and it is gone once it holds no data"
                        .into(),
                ),
                StoragePlace::Draining => None,
                StoragePlace::Leaving { successor } => successor,
            };
        if successor == Some(node)
            || successor.and_then(|id| self.nodes.get(&id)).is_some_and(|row| row.place != StoragePlace::In)
        {
            return invalid("the replacement is not an active storage node: add and start it first".into());
        }
        let departing = if has_pools && row.record.alive { self.departing_disks() } else { BTreeSet::new() };
        for pool in self.pools_of(node) {
            let stays = |(_, other): &(&NodeId, &NodeRow)| match other.record.disks.is_empty() {
                true => self.pools_of(other.record.id).contains(&pool),
                false => self.disks_in(other, pool).any(|disk| !departing.contains(&disk)),
            };
            let others = self.nodes.iter().filter(in_use).filter(stays).count();
            let needed = sets::replicas_needed(self, pool) as usize;
            if others + usize::from(successor.is_some_and(|id| !self.nodes.contains_key(&id))) < needed {
                let within = sets::in_pool(self, pool);
                return invalid(format!(
                    "{others} storage nodes would be left{within} for {needed} replicas: add one first"
                ));
            }
        }
        Ok(self.put_place(txn, node, place))
    }

    fn put_place(&mut self, txn: &mut Txn<'_>, node: NodeId, place: StoragePlace) -> Response {
        if let Some(row) = self.nodes.get_mut(&node) {
            row.place = place;
            txn.put(rows::node(node), row);
        }
        Response::Done
    }

    /// Marks a leaving node `Gone` if no group remains on it.
    pub(crate) fn bury(&mut self, txn: &mut Txn<'_>, node: NodeId, change: &mut Change) {
        let leaves = self.nodes.get(&node).is_some_and(|row| matches!(row.place, StoragePlace::Leaving { .. }));
        if leaves && !self.is_used(node) {
            self.put_place(txn, node, StoragePlace::Gone);
            change.nodes_removed.push(node);
        }
    }

    /// After a view change, drops the group's former homes if possible and records that in `change`.
    pub(crate) fn settled(row: &mut GroupRow, group: GroupId, change: &mut Change) {
        if row.settle() {
            change.homes.push((group, row.kept()));
        }
    }
}
