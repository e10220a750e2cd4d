//! Starts the [branches](holdfast_wire::branches) of volumes' histories.
//!
//! Invariant: from feature level 4, no request changes these labels. So a new branch need not raise their version.

use crate::cluster::Cluster;
use crate::cluster::map::deltas::Change;
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::loss;
use crate::txn::Txn;
use holdfast_types::{SetId, VolumeId};
use holdfast_wire::branches::{BRANCHES_LABEL, Branches, Breaks, Cause, DESCENT_LABEL, Descent, Moment};
use holdfast_wire::standby::Point;
use holdfast_wire::volume::Labels;
use std::collections::BTreeSet;

/// Splits labels into those that a user may set, and those of the history.
pub(crate) fn split(cluster: &Cluster, labels: &Labels) -> (Labels, Labels) {
    let is_guarded = Revision::Branches.holds_at(cluster.level());
    labels.clone().into_iter().partition(|(name, _)| !is_guarded || (name != BRANCHES_LABEL && name != DESCENT_LABEL))
}

/// A follower begins to overwrite a volume's own files.
pub(crate) fn before_replacement(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, volume: VolumeId) {
    let began = now(cluster, context);
    relabel(cluster, txn, volume, |labels| Branches::start(labels, context.index, Cause::Replacement, began, None));
    record(cluster, txn, context, |breaks| _ = breaks.replaced.insert(volume, context.index));
}

/// A standby goes on from its point as an ordinary volume.
pub(crate) fn after_promotion(
    cluster: &mut Cluster,
    txn: &mut Txn<'_>,
    context: &Context<'_>,
    volume: VolumeId,
    point: &Point,
) {
    let began = now(cluster, context);
    let snapshot = cluster.families.listed(point.snapshot);
    let mut intact_until = snapshot.map(|snapshot| Moment { serial: snapshot.id.serial(), time: snapshot.created });
    let mut descent = snapshot.map(|snapshot| Descent::of(&snapshot.labels)).unwrap_or_default();
    if point.may_lack_data() {
        descent = descent.ancestors_only();
        intact_until = None;
    }
    descent.add_ancestor(point.source.0, point.source.1);
    relabel(cluster, txn, volume, |labels| {
        Branches::start(labels, context.index, Cause::Promotion, began, intact_until);
        descent.write(labels);
    });
}

/// The operator has given up chunks in these sets of groups. A deleted volume counts, because it may be undeleted.
pub(crate) fn after_data_loss(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, sets: &BTreeSet<SetId>) {
    let began = now(cluster, context);
    let entries = cluster.volumes.values().chain(cluster.deleted.rows().values().map(|row| &row.entry));
    let affected = entries.filter(|entry| !entry.deleting && sets.contains(&SetId::of(entry.record.family())));
    for volume in affected.map(|entry| entry.record.id).collect::<Vec<_>>() {
        relabel(cluster, txn, volume, |labels| Branches::start(labels, context.index, Cause::DataLoss, began, None));
    }
    record(cluster, txn, context, |breaks| breaks.given_up.extend(sets.iter().map(|set| (*set, context.index))));
}

/// Publishes a break in the map, and forgets those of purged volumes.
fn record(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, change: impl FnOnce(&mut Breaks)) {
    let mut breaks = cluster.breaks.clone();
    change(&mut breaks);
    if breaks == cluster.breaks || !Revision::Branches.holds_at(cluster.level()) {
        return;
    }
    breaks.replaced.retain(|volume, _| cluster.volume_or_deleted(*volume).is_some());
    txn.put(loss::breaks(), &breaks);
    cluster.breaks = breaks;
    if cluster.version().0 < context.index.0 {
        cluster.publish(txn, context, Change::default());
    }
    // No delta carries the breaks.
    cluster.deltas.forget();
}

fn now(cluster: &Cluster, context: &Context<'_>) -> Moment {
    Moment { serial: cluster.settings.volume_newest, time: context.stamp }
}

fn relabel(cluster: &mut Cluster, txn: &mut Txn<'_>, volume: VolumeId, change: impl FnOnce(&mut Labels)) {
    if !Revision::Branches.holds_at(cluster.level()) {
        return;
    }
    match cluster.volumes.get(&volume).cloned() {
        Some(mut entry) => {
            change(&mut entry.labels);
            cluster.put_volume(txn, entry);
        }
        None => cluster.deleted.relabel(txn, volume, change),
    }
}
