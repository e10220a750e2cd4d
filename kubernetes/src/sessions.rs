//! Reads the state of each node's sessions from the Holdfast cluster. A session belongs to the node whose attachment
//! has its volume and generation; host names play no part.

use crate::detector::Sessions;
use holdfast_volume::{Cluster, VolumeError, VolumeFacts, Volumes};
use holdfast_wire::admin::{SessionState, SessionStatus};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long the list of volumes is reused while no session comes or goes.
const LISTING_AGE_MAX: Duration = Duration::from_secs(5);

/// The reader, with its cached list of volumes.
pub(crate) struct SessionReader<C> {
    volumes: Volumes<C>,
    listed: Vec<VolumeFacts>,
    listed_at: Option<Instant>,
    /// The sessions at that time.
    known: Vec<u64>,
}

impl<C: Cluster> SessionReader<C> {
    pub(crate) fn new(volumes: Volumes<C>) -> Self {
        Self { volumes, listed: Vec::new(), listed_at: None, known: Vec::new() }
    }

    /// The state of every node that has an attachment.
    pub(crate) async fn read(&mut self) -> Result<BTreeMap<String, Sessions>, VolumeError> {
        let status = self.volumes.cluster().status().await;
        let sessions = status.map_err(|refusal| VolumeError::Unavailable { reason: refusal.to_string() })?.sessions;
        let ids: Vec<u64> = sessions.iter().map(|session| session.id.0).collect();
        if ids != self.known || self.listed_at.is_none_or(|at| at.elapsed() > LISTING_AGE_MAX) {
            self.listed = self.volumes.list("", 0).await?.0;
            self.listed_at = Some(Instant::now());
            self.known = ids;
        }
        let mut states = BTreeMap::new();
        for session in &sessions {
            let key = (session.volume, session.instance.as_str(), session.instance_generation.0);
            raise(states.entry(key).or_insert(Sessions::Absent), state(session));
        }
        let mut nodes = BTreeMap::new();
        for facts in &self.listed {
            for attachment in self.volumes.attachments_readable(facts).0 {
                let found =
                    states.get(&(facts.record.id, attachment.instance.as_str(), attachment.generation)).copied();
                raise(
                    nodes.entry(attachment.node.clone()).or_insert(Sessions::Absent),
                    found.unwrap_or(Sessions::Absent),
                );
            }
        }
        Ok(nodes)
    }
}

fn raise(state: &mut Sessions, to: Sessions) {
    *state = to.max(*state);
}

fn state(session: &SessionStatus) -> Sessions {
    match session.state {
        SessionState::Attaching | SessionState::Attached { .. } => Sessions::Live,
        SessionState::Silent { .. } | SessionState::Ending { .. } => Sessions::Silent,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_volume::fake::FakeCluster;
    use holdfast_volume::{Access, VolumeSpec};

    #[tokio::test]
    async fn a_node_is_silent_only_if_all_of_its_sessions_are_and_a_late_fence_spares_a_new_attachment() {
        let cluster = FakeCluster::default();
        let volumes = Volumes::new(cluster.clone(), "csi");
        let mut mounts = Vec::new();
        for (name, node) in [("shared", "a"), ("shared", "b"), ("other", "b")] {
            volumes.register_node(node).await.expect("registered");
            volumes.create(&VolumeSpec { name: name.into(), ..VolumeSpec::default() }).await.expect("created");
            let attached = volumes.attach(name, node, Access::MultiNodeMultiWriter, false).await.expect("attached");
            let session = cluster.open(name, &attached.instance, attached.generation).expect("mounted");
            mounts.push((session, attached.generation));
        }
        let mut reader = SessionReader::new(volumes.clone());
        let nodes = |a, b| BTreeMap::from([("a".to_owned(), a), ("b".to_owned(), b)]);
        cluster.silence(mounts[0].0);
        cluster.silence(mounts[1].0);
        assert_eq!(reader.read().await.expect("read"), nodes(Sessions::Silent, Sessions::Live));

        volumes.detach_generation("shared", mounts[0].1).await.expect("fenced");
        assert!(!cluster.is_open(mounts[0].0) && cluster.is_open(mounts[1].0));
        assert_eq!(volumes.unfenced("shared", "a").await.expect("read"), None);
        let again = volumes.attach("shared", "a", Access::MultiNodeMultiWriter, false).await.expect("attached");
        volumes.detach_generation("shared", mounts[0].1).await.expect("repeated");
        assert_eq!(volumes.unfenced("shared", "a").await.expect("read"), Some(again));
        assert_eq!(reader.read().await.expect("read"), nodes(Sessions::Absent, Sessions::Live));
    }
}
