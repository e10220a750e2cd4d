//! Reports edits of `replicas` and `groups`, which only a cluster that is forming reads.
//!
//! The server starts anyway: refusing would turn one edit, copied to every server, into an outage.

use crate::config::Config;
use crate::node::{Arrival, Inlet, Node};
use holdfast_metadata_core::Input;
use std::sync::Weak;
use std::time::Duration;

/// How often a server that does not know the pool yet looks again.
const POLL: Duration = Duration::from_millis(200);

/// Waits until the pool is formed. Tells the core which settings differ from it.
pub async fn compare(config: Config, node: Weak<Node>, inlet: Inlet) {
    let map = loop {
        match node.upgrade().map(|node| node.map()) {
            None => return,
            Some(map) if map.views.is_empty() => tokio::time::sleep(POLL).await,
            Some(map) => break map,
        }
    };
    let settings = [("replicas", config.replicas, map.replicas), ("groups", config.groups, map.formed())];
    let notice = |(key, written, used): (&str, u32, u32)| {
        (written != used).then(|| {
            format!(
                "{key} = {written} in config.toml has no effect: the cluster was formed with {used}, which cannot \
                 change. Set it back to {used}"
            )
        })
    };
    let notices: Vec<String> = settings.into_iter().filter_map(notice).collect();
    if !notices.is_empty() {
        inlet.send(Arrival::Input(Input::SettingsIgnored { notices }));
    }
}
