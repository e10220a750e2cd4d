//! Whether a volume's mounts show its snapshots in `.snapshots`, which its labels hold.

use crate::output::Output;
use crate::schedule::{describe, relabel};
use anyhow::Result;
use holdfast_client::Cluster;
use holdfast_types::escape;
use holdfast_wire::browsing;
use serde_json::json;

/// `None` if the credential may not read labels.
pub async fn is_on(cluster: &Cluster, name: &str) -> Option<bool> {
    describe(cluster, name).await.ok().map(|facts| browsing::is_on(&facts.labels))
}

/// `holdfast volume browse-snapshots`
pub async fn switch(cluster: &Cluster, name: &str, is_on: bool, output: Output) -> Result<()> {
    let mut facts = describe(cluster, name).await?;
    while browsing::is_on(&facts.labels) != is_on {
        let mut labels = facts.labels.clone();
        browsing::set(&mut labels, is_on);
        facts = relabel(cluster, &facts, labels).await?;
    }
    let verb = if is_on { "show" } else { "do not show" };
    let text = format!("the mounts of volume {} {verb} its snapshots in {}", escape::name(name), browsing::DIRECTORY);
    output.print(&json!({ "name": name, "browse_snapshots": is_on }), text)
}
