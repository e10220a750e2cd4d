//! The latest changes of the cluster map, for peers that are only a little behind.

use crate::cluster::placement::Place;
use holdfast_types::{GroupId, MapVersion, NodeId, SessionId};
use holdfast_wire::map::{MapDelta, NodeRecord, SessionGrant, View};
use holdfast_wire::service_terms::ServiceTerms;
use std::collections::vec_deque::Iter;
use std::collections::{BTreeMap, VecDeque};

/// A list keeps deltas until their number and the rows that they name add up to this. By eye: a few megabytes, and the
/// sessions that open in a second or two when all mounts start at once.
const WEIGHT_MAX: usize = 16_384;

/// What one command changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    pub(crate) nodes: Vec<NodeRecord>,
    pub(crate) nodes_removed: Vec<NodeId>,
    pub(crate) views: Vec<(GroupId, View)>,
    pub(crate) homes: Vec<(GroupId, Vec<Place>)>,
    pub(crate) opened: Vec<(SessionId, SessionGrant)>,
    pub(crate) ended: Vec<SessionId>,
    pub(crate) service_terms: ServiceTerms,
}

/// The latest deltas. In memory only, so empty after a restart.
#[derive(Debug, Default)]
pub(crate) struct Deltas {
    all: List,
    /// Only the changes of nodes, views and homes. Mounts route by these, and sessions do not displace them.
    routes: List,
}

/// Deltas in the order of their versions.
#[derive(Debug, Default)]
struct List {
    deltas: VecDeque<MapDelta>,
    /// The version after which no change is missing. `None` means the map's current version.
    floor: Option<MapVersion>,
    weight: usize,
}

impl Deltas {
    pub(crate) fn push(&mut self, from: MapVersion, to: MapVersion, change: Change, session_newest: SessionId) {
        let Change { nodes, nodes_removed, views, homes, opened, ended, service_terms } = change;
        let routes = MapDelta { from, to, nodes, nodes_removed, views, homes, ..MapDelta::default() };
        self.routes.floor.get_or_insert(from);
        if routes.changes_routes() {
            self.routes.push(routes.clone());
        }
        self.all.push(MapDelta {
            sessions_opened: opened,
            sessions_ended: ended,
            session_newest,
            service_terms,
            ..routes
        });
    }

    /// Makes every peer fetch the whole map, because a field has changed that no delta carries.
    pub(crate) fn forget(&mut self) {
        *self = Self::default();
    }

    /// The version from which the routes are those of `version`, the map's.
    pub(super) fn routes_changed(&self, version: MapVersion) -> MapVersion {
        self.routes.deltas.back().map(|delta| delta.to).or(self.routes.floor).unwrap_or(version)
    }

    /// All deltas from `have` to `version`, the map's. `None` if some are missing.
    pub(super) fn all_since(&self, have: MapVersion, version: MapVersion) -> Option<Iter<'_, MapDelta>> {
        self.all.since(have, version)
    }

    /// As [`Self::all_since`], with only the changes of routes.
    pub(super) fn routes_since(&self, have: MapVersion, version: MapVersion) -> Option<Iter<'_, MapDelta>> {
        self.routes.since(have, version)
    }
}

impl List {
    fn push(&mut self, delta: MapDelta) {
        self.floor.get_or_insert(delta.from);
        self.weight += weight(&delta);
        self.deltas.push_back(delta);
        while self.weight > WEIGHT_MAX
            && self.deltas.len() > 1
            && let Some(oldest) = self.deltas.pop_front()
        {
            self.weight -= weight(&oldest);
            self.floor = Some(oldest.to);
        }
    }

    fn since(&self, have: MapVersion, version: MapVersion) -> Option<Iter<'_, MapDelta>> {
        let is_known = (self.floor.unwrap_or(version)..=version).contains(&have);
        is_known.then(|| self.deltas.range(self.deltas.partition_point(|delta| delta.to <= have)..))
    }
}

fn weight(delta: &MapDelta) -> usize {
    let routes = delta.nodes.len() + delta.nodes_removed.len() + delta.views.len() + delta.homes.len();
    1 + routes + delta.sessions_opened.len() + delta.sessions_ended.len()
}

/// Merges ascending deltas into one between these versions.
pub(super) fn merge(deltas: Iter<'_, MapDelta>, from: MapVersion, to: MapVersion) -> MapDelta {
    let mut nodes: BTreeMap<NodeId, NodeRecord> = BTreeMap::new();
    let mut views: BTreeMap<GroupId, View> = BTreeMap::new();
    let mut homes: BTreeMap<GroupId, Vec<Place>> = BTreeMap::new();
    let mut opened: BTreeMap<SessionId, SessionGrant> = BTreeMap::new();
    let mut merged = MapDelta { from, to, ..MapDelta::default() };
    for delta in deltas {
        nodes.extend(delta.nodes.iter().map(|node| (node.id, node.clone())));
        for node in &delta.nodes_removed {
            nodes.remove(node);
            merged.nodes_removed.push(*node);
        }
        views.extend(delta.views.iter().cloned());
        homes.extend(delta.homes.iter().cloned());
        opened.extend(delta.sessions_opened.iter().copied());
        for session in &delta.sessions_ended {
            opened.remove(session);
            merged.sessions_ended.push(*session);
        }
        merged.session_newest = delta.session_newest;
        merged.service_terms.merge(&delta.service_terms);
    }
    merged.nodes = nodes.into_values().collect();
    merged.views = views.into_iter().collect();
    merged.homes = homes.into_iter().collect();
    merged.sessions_opened = opened.into_iter().collect();
    merged
}
