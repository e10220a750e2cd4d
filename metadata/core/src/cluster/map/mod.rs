//! Publishes the cluster map, either whole or as the changes since a version.
//!
//! The submodules keep the latest changes, and the requests that wait for the next.

pub(super) mod deltas;
pub(super) mod subscribers;

use super::Cluster;
use holdfast_types::{GroupId, MapVersion, SessionId, SetId, ShardId, VolumeId};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::map::{AddedGroups, ClusterMap, GroupSet};
use std::collections::{BTreeMap, BTreeSet};

impl Cluster {
    /// The complete map.
    pub(crate) fn whole_map(&self) -> ClusterMap {
        ClusterMap { sessions: self.live.iter().map(|(id, row)| (*id, row.grant)).collect(), ..self.routes() }
    }

    /// The map without its sessions, as mounts get it.
    pub(super) fn routes(&self) -> ClusterMap {
        let of_set = |set| {
            let (views, homes) = self.groups.in_set(set).map(|(_, row)| (row.view.clone(), row.kept())).unzip();
            GroupSet { views, homes }
        };
        let GroupSet { views, homes } = of_set(SetId::DEFAULT);
        let others = self.groups.sets().filter(|set| *set != SetId::DEFAULT).map(|set| (set, of_set(set)));
        ClusterMap {
            version: self.settings.version,
            feature_level: self.settings.feature_level,
            replicas: self.settings.replicas,
            min_in_sync: self.settings.min_in_sync,
            nodes: self.present().map(|(id, row)| (*id, row.record.clone())).collect(),
            views,
            homes,
            sessions: BTreeMap::new(),
            session_newest: self.settings.session_newest,
            service_terms: self.service_terms(),
            servers: self.addresses(),
            added: self.has_grown().then(|| AddedGroups { formed: self.settings.groups, sets: others.collect() }),
            holders: self.further_servers(),
            unmarked: self.unmarked_groups(),
            breaks: self.breaks.clone(),
            extensions: self.map_extensions(),
        }
    }

    /// See [`ClusterMap::extensions`].
    fn map_extensions(&self) -> Extensions {
        let mut extensions = Extensions::default();
        if let Some(row) = self.sealing.as_ref().map(|row| &row.current).filter(|row| row.is_encrypted) {
            extensions.set(&row.pair.public);
        }
        extensions
    }

    /// See [`ClusterMap::unmarked`].
    pub(super) fn unmarked_groups(&self) -> BTreeSet<(ShardId, GroupId)> {
        self.shards_in_use().flat_map(|shard| self.unmarked.of(shard).map(move |(group, _)| (shard, group))).collect()
    }

    /// The groups whose view or homes changed after map version `have`, or `None` if that is no longer known.
    pub(super) fn groups_changed_since(&self, have: MapVersion) -> Option<BTreeSet<GroupId>> {
        let mut groups = BTreeSet::new();
        for delta in self.deltas.routes_since(have, self.version())? {
            groups.extend(delta.views.iter().map(|(group, _)| *group));
            groups.extend(delta.homes.iter().map(|(group, _)| *group));
        }
        Some(groups)
    }

    /// The sessions that opened or ended after map version `have`, or `None` if that is no longer known.
    pub(crate) fn sessions_changed_since(&self, have: MapVersion) -> Option<BTreeSet<SessionId>> {
        let mut sessions = BTreeSet::new();
        for delta in self.deltas.all_since(have, self.version())? {
            sessions.extend(delta.sessions_opened.iter().map(|(session, _)| *session));
            sessions.extend(&delta.sessions_ended);
        }
        Some(sessions)
    }

    /// The families that have changed after a version. `None` if that is not known, as after a family's removal.
    pub(crate) fn families_changed_since(&self, have: MapVersion) -> Option<Vec<VolumeId>> {
        let is_known = self.deltas.all_since(have, self.version()).is_some();
        is_known.then(|| self.families.changed_since(have).map(|family| family.id).collect())
    }
}
