//! Connects a slice's [`crate::fair::Fairness`] to its groups, to the other slices and to other nodes.
//!
//! ```text
//! a disk's changes ──▶ their slice ──relay──▶ every slice ──DiskUse──▶ each primary's slice ──relay──▶ every slice
//! ```
//! Primaries hear of a disk's use even while they send it nothing, so that their first write already keeps the window.

use crate::api::{Effect, Input};
use crate::fair::{Place, place_of};
use crate::group::{Group, Role};
use crate::node_state::Ctx;
use crate::replicas::Replicas;
use crate::slice::Slices;
use bytes::Bytes;
use holdfast_wire::disk_use::DiskUse;
use holdfast_wire::group::GroupBody;
use std::collections::BTreeSet;

/// Resumes the groups whose turn has come, and announces the use of this node's disks. Runs after every input.
pub(crate) fn settle(replicas: &mut Replicas, ctx: &mut Ctx<'_>) {
    while let Some(group) = ctx.node_state.fairness.next_admitted(ctx.now) {
        replicas.with(group, ctx, Group::start_queued);
    }
    while let Some((disk, report)) = ctx.node_state.fairness.take_news(ctx.now) {
        if ctx.node_state.slice.among == Slices::ONE {
            tell_primaries(replicas, ctx, disk, &report);
        } else {
            relay(ctx, disk, report);
        }
    }
}

/// Handles a member's report.
pub(crate) fn on_report(ctx: &mut Ctx<'_>, disk: Place, report: DiskUse) {
    if ctx.node_state.fairness.hear(disk, &report, ctx.now) && ctx.node_state.slice.among != Slices::ONE {
        relay(ctx, disk, report);
    }
}

/// Handles a report that a slice of this node has relayed.
pub(crate) fn on_relayed(replicas: &mut Replicas, ctx: &mut Ctx<'_>, disk: Place, report: &DiskUse) {
    ctx.node_state.fairness.hear(disk, report, ctx.now);
    if disk.0 == ctx.config.node {
        tell_primaries(replicas, ctx, disk, report);
    }
}

fn relay(ctx: &mut Ctx<'_>, (node, disk): Place, report: DiskUse) {
    ctx.effects.push(Effect::Relay(Box::new(Input::DiskUse { node, disk, report })));
}

/// Sends one report to each node that leads a group of this slice on the disk.
fn tell_primaries(replicas: &mut Replicas, ctx: &mut Ctx<'_>, disk: Place, report: &DiskUse) {
    let mut told = BTreeSet::new();
    for group in replicas.current.values_mut().filter(|group| place_of(group.base.me) == disk) {
        let primary = group.base.view.primary;
        if matches!(group.role, Role::Member(_)) && told.insert(primary.node) {
            let body = GroupBody::DiskUse(report.clone());
            group.guard(ctx, |group, ctx| group.base.send(ctx, primary, body, Bytes::new()));
        }
    }
}
