//! Publishes the cluster map, either whole or as the changes since a version.

use super::Cluster;
use holdfast_types::{GroupId, MapVersion, SetId};
use holdfast_wire::map::{AddedGroups, ClusterMap, GroupSet, MapUpdate};
use std::collections::BTreeSet;

impl Cluster {
    /// The complete map.
    pub(crate) fn whole_map(&self) -> ClusterMap {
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
            sessions: self.live.iter().map(|(id, row)| (*id, row.grant)).collect(),
            session_newest: self.settings.session_newest,
            service_term: self.settings.service_term,
            servers: self.addresses(),
            added: self.has_grown().then(|| AddedGroups { formed: self.settings.groups, sets: others.collect() }),
        }
    }

    /// The groups whose view or homes changed after map version `have`, or `None` if that is no longer known.
    pub(super) fn groups_changed_since(&self, have: MapVersion) -> Option<BTreeSet<GroupId>> {
        if have == self.settings.version { Some(BTreeSet::new()) } else { self.deltas.groups_since(have) }
    }

    /// The update that brings a peer from version `have` to the newest.
    pub(crate) fn map_since(&self, have: MapVersion, kept: usize) -> MapUpdate {
        if have == self.settings.version {
            return MapUpdate::Unchanged;
        }
        let delta = if have.0 == 0 || have > self.settings.version { None } else { self.deltas.since(have, kept) };
        match delta {
            Some(delta) => MapUpdate::Delta(Box::new(delta)),
            None => MapUpdate::Full(Box::new(self.whole_map())),
        }
    }
}
