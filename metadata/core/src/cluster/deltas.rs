//! The latest changes of the cluster map, for peers that are only a little behind.

use super::placement::Place;
use holdfast_types::{GroupId, MapVersion, NodeId, SessionId, Term};
use holdfast_wire::map::{MapDelta, NodeRecord, SessionGrant, View};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The most deltas kept, whatever the configuration. Beyond that, a whole map is cheaper.
const DELTAS_MAX: usize = 1024;

/// What one command changes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    pub(crate) nodes: Vec<NodeRecord>,
    pub(crate) nodes_removed: Vec<NodeId>,
    pub(crate) views: Vec<(GroupId, View)>,
    pub(crate) homes: Vec<(GroupId, Vec<Place>)>,
    pub(crate) opened: Vec<(SessionId, SessionGrant)>,
    pub(crate) ended: Vec<SessionId>,
    pub(crate) service_term: Term,
}

/// The latest deltas, each starting where the previous one ends. In memory only, so empty after a restart.
#[derive(Debug, Default)]
pub(crate) struct Deltas {
    list: VecDeque<MapDelta>,
}

impl Deltas {
    pub(super) fn push(&mut self, from: MapVersion, to: MapVersion, change: Change, session_newest: SessionId) {
        let Change { nodes, nodes_removed, views, homes, opened, ended, service_term } = change;
        self.list.push_back(MapDelta {
            from,
            to,
            nodes,
            nodes_removed,
            views,
            homes,
            sessions_opened: opened,
            sessions_ended: ended,
            session_newest,
            service_term,
        });
        if self.list.len() > DELTAS_MAX {
            self.list.pop_front();
        }
    }

    pub(super) fn forget(&mut self) {
        self.list.clear();
    }

    /// The groups whose view or homes changed after `have`, or `None` if some deltas are missing.
    pub(super) fn groups_since(&self, have: MapVersion) -> Option<BTreeSet<GroupId>> {
        let mut groups = BTreeSet::new();
        for delta in self.list.iter().rev() {
            groups.extend(delta.views.iter().map(|(group, _)| *group));
            groups.extend(delta.homes.iter().map(|(group, _)| *group));
            if delta.from <= have {
                return Some(groups);
            }
        }
        None
    }

    /// Merges all deltas after `have`, or returns `None` if some are missing.
    pub(super) fn since(&self, have: MapVersion, kept: usize) -> Option<MapDelta> {
        let skip = self.list.len().saturating_sub(kept);
        let mut newer = self.list.iter().skip(skip).skip_while(|delta| delta.to <= have).peekable();
        if newer.peek()?.from > have {
            return None;
        }
        let mut nodes: BTreeMap<NodeId, NodeRecord> = BTreeMap::new();
        let mut gone = Vec::new();
        let mut views: BTreeMap<GroupId, View> = BTreeMap::new();
        let mut homes: BTreeMap<GroupId, Vec<Place>> = BTreeMap::new();
        let mut opened: BTreeMap<SessionId, SessionGrant> = BTreeMap::new();
        let mut ended = Vec::new();
        let mut merged = MapDelta { from: have, ..MapDelta::default() };
        for delta in newer {
            nodes.extend(delta.nodes.iter().map(|node| (node.id, node.clone())));
            for node in &delta.nodes_removed {
                nodes.remove(node);
                gone.push(*node);
            }
            views.extend(delta.views.iter().cloned());
            homes.extend(delta.homes.iter().cloned());
            opened.extend(delta.sessions_opened.iter().copied());
            for session in &delta.sessions_ended {
                opened.remove(session);
                ended.push(*session);
            }
            merged.to = delta.to;
            merged.session_newest = delta.session_newest;
            merged.service_term = merged.service_term.max(delta.service_term);
        }
        merged.nodes = nodes.into_values().collect();
        merged.nodes_removed = gone;
        merged.views = views.into_iter().collect();
        merged.homes = homes.into_iter().collect();
        merged.sessions_opened = opened.into_iter().collect();
        merged.sessions_ended = ended;
        Some(merged)
    }
}
