//! Whether a volume's mounts show its snapshots in `.snapshots`, which its labels hold.

use crate::common::LEADER_TIMEOUT;
use crate::output::Output;
use crate::schedule::{describe, relabel};
use anyhow::Result;
use holdfast_client::{Cluster, feature_level};
use holdfast_types::escape;
use holdfast_wire::browsing;
use holdfast_wire::level::Feature;
use holdfast_wire::volume::Labels;
use serde_json::json;

/// `None` if the credential may not read labels.
pub async fn is_on(cluster: &Cluster, name: &str) -> Option<bool> {
    describe(cluster, name).await.ok().map(|facts| browsing::is_on(&facts.labels))
}

/// Writes the switch into labels. Refuses one that the cluster would store but not act on.
pub async fn set(cluster: &Cluster, labels: &mut Labels, is_on: bool) -> Result<()> {
    if is_on {
        feature_level(cluster, LEADER_TIMEOUT).await?.require(Feature::Browsing)?;
    }
    browsing::set(labels, is_on);
    Ok(())
}

/// `holdfast volume browse-snapshots`
pub async fn switch(cluster: &Cluster, name: &str, is_on: bool, output: Output) -> Result<()> {
    let mut facts = describe(cluster, name).await?;
    while browsing::is_on(&facts.labels) != is_on {
        let mut labels = facts.labels.clone();
        set(cluster, &mut labels, is_on).await?;
        facts = relabel(cluster, &facts, labels).await?;
    }
    let verb = if is_on { "show" } else { "do not show" };
    let text = format!("the mounts of volume {} {verb} its snapshots in {}", escape::name(name), browsing::DIRECTORY);
    output.print(&json!({ "name": name, "browse_snapshots": is_on }), text)
}
