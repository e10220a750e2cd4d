//! Tells the operator of other volumes that may have replaced one, or that go on beside it.
//!
//! [`holdfast_wire::rival`] explains how that becomes a finding.

use crate::clock::date;
use crate::schedule::{describe, relabel};
use crate::targets;
use anyhow::Result;
use holdfast_backup::{Backup, Listing, Newer, Relation};
use holdfast_client::Cluster;
use holdfast_types::VolumeId;
use holdfast_wire::rival::Rival;

/// The volume of a backup that is at this target or URL.
pub fn of(backup: &Backup, target: Option<&str>) -> Rival {
    Rival { id: backup.origin.key().to_string(), name: backup.origin.volume.clone(), target: target.map(Into::into) }
}

/// The same for a backup that is newer than a standby's source. A namesake may be a stranger, so no command follows it.
pub fn of_newer(newer: &Newer, target: &str) -> Rival {
    of(&newer.backup, (newer.relation != Relation::Namesake).then_some(target))
}

/// Sets or clears a label of a volume, unless its name now means another. `id` is its present or its first one.
pub async fn record(cluster: &Cluster, name: &str, id: VolumeId, label: &str, rival: Option<&Rival>) -> Result<()> {
    let value = rival.map(Rival::encode);
    let mut facts = describe(cluster, name).await?;
    while [facts.record.id, facts.first_id()].contains(&id) && facts.labels.get(label) != value.as_ref() {
        let mut labels = facts.labels.clone();
        labels.remove(label);
        labels.extend(value.clone().map(|value| (label.into(), value)));
        facts = relabel(cluster, &facts, labels).await?;
    }
    Ok(())
}

/// A newer backup in words. `it` is the volume that it is newer than.
pub fn words(Newer { backup, relation }: &Newer, it: &str) -> String {
    let which = if *relation == Relation::Fork { "last" } else { "newer" };
    let relation = match relation {
        Relation::Namesake => format!("has the name of {it}, but no recorded history in common with it"),
        Relation::Relative => format!("has a history in common with {it}"),
        Relation::Fork => format!("goes on with the history of {it} too"),
        Relation::Heir => format!("was restored from {it}"),
        Relation::Successor => format!("has taken the place of {it}"),
    };
    let origin = &backup.origin;
    let taken = date(origin.taken);
    format!(
        "volume {} ({:?}) {relation}, and has the {which} backup {} from {taken}",
        origin.key(),
        origin.volume,
        backup.id
    )
}

/// Lists a target's backups from this host, which may lack its directory, its key or its credentials.
pub(crate) async fn list_target(cluster: &Cluster, name: &str) -> Result<Listing> {
    targets::named(cluster, name).await?.list_briefly().await
}
