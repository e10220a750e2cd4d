//! The families of volumes and snapshots, as of the node's map.

use crate::local::LocalCommand;
use holdfast_types::{SessionId, SnapshotNumber as Layer, VolumeId};
use holdfast_wire::family::{Family, Readers};
use holdfast_wire::map::ClusterMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Whose versions a request is about.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) session: SessionId,
    /// See [`holdfast_wire::chunk::ChunkRequest::snapshot`].
    pub(crate) layer: Layer,
}

impl Requester {
    /// The member that the request is for, unless that has left the family.
    pub(crate) fn member(self, map: &ClusterMap, readers: &Readers) -> Option<VolumeId> {
        if self.session.is_service() {
            return readers.family().writer(self.layer);
        }
        map.session(self.session).map(|grant| grant.volume)
    }

    /// Makes a command read that member's versions, if the chunks of `family` have versions.
    pub(crate) fn through(
        self,
        map: &ClusterMap,
        families: &Families,
        family: VolumeId,
        command: LocalCommand,
    ) -> LocalCommand {
        let Some(readers) = families.0.get(&family) else { return command };
        // Only the metadata service can ask about a member that has left, and it ignores the answer.
        let path = self.member(map, readers).and_then(|member| readers.path(member).cloned());
        let path = path.unwrap_or_else(|| readers.family().ancestry(self.layer));
        LocalCommand::Through { path, command: Box::new(command) }
    }
}

/// The families that have members.
#[derive(Debug, Default)]
pub(crate) struct Families(BTreeMap<VolumeId, Arc<Readers>>);

impl Families {
    /// Follows an update of the map.
    pub(crate) fn update(&mut self, is_full: bool, changed: Vec<Family>) {
        if is_full {
            self.0.clear();
        }
        for family in changed {
            if family.is_empty() {
                self.0.remove(&family.id);
            } else {
                self.0.insert(family.id, Arc::new(Readers::new(family)));
            }
        }
    }

    /// The family whose chunks have this volume in their keys. `None` if those chunks have no versions.
    pub(crate) fn get(&self, family: VolumeId) -> Option<Arc<Readers>> {
        self.0.get(&family).cloned()
    }

    /// Whether a volume's or a snapshot's chunks have `key` as the volume in their keys.
    pub(crate) fn is_keyed(&self, member: VolumeId, key: VolumeId) -> bool {
        self.0.get(&key).map_or(member == key, |readers| readers.path(member).is_some())
    }
}
