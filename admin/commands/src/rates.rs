//! The rate limits of volumes, which their labels hold.

use crate::common::labelled_volumes;
use crate::schedule::{describe, relabel};
use anyhow::Result;
use holdfast_client::Cluster;
use holdfast_types::VolumeId;
use holdfast_volume::{RateChange, Rates, Resource};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

/// Writes a volume's rate limits as the JSON that docs/reference/monitoring.md documents. Fields may only be added.
#[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
pub fn serialize<S: Serializer>(rates: &Option<Rates>, serializer: S) -> Result<S::Ok, S::Error> {
    let report = |rates: Rates| {
        let [write, read, requests, changes] = Resource::ALL.map(|resource| rates.get(resource));
        serde_json::json!({
            "write_rate": write,
            "read_rate": read,
            "request_rate": requests,
            "change_rate": changes,
            "burst_seconds": rates.burst().as_secs_f64(),
        })
    };
    rates.map(report).serialize(serializer)
}

/// The limits of the volume with a name, or of all. Empty if the credential may not read labels.
pub async fn of_volumes(cluster: &Cluster, name: Option<&str>) -> BTreeMap<VolumeId, Rates> {
    let volumes = match name {
        Some(name) => describe(cluster, name).await.map(|facts| vec![facts]),
        None => labelled_volumes(cluster).await,
    };
    volumes.iter().flatten().map(|facts| (facts.record.id, Rates::of(&facts.labels).unwrap_or_default())).collect()
}

/// Replaces those rate limits of a volume that are given, and returns all.
pub async fn change(cluster: &Cluster, name: &str, given: &RateChange) -> Result<Rates> {
    let mut facts = describe(cluster, name).await?;
    loop {
        let before = Rates::of(&facts.labels).unwrap_or_default();
        let after = given.after(before);
        if after == before {
            return Ok(after);
        }
        let mut labels = facts.labels.clone();
        after.write(&mut labels);
        facts = relabel(cluster, &facts, labels).await?;
    }
}
