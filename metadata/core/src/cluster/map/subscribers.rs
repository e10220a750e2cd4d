//! Answers requests for the cluster map, and holds those that wait for its next version.
//!
//! * A mount needs only the routes. It gets no sessions, and no change of sessions ends its wait.
//! * A whole map is built once, and shared by all who get it until it is outdated.

use super::deltas;
use crate::cluster::Cluster;
use crate::cluster::context::ClusterContext;
use crate::long_polls::LongPolls;
use crate::replies::Waiter;
use holdfast_types::MapVersion;
use holdfast_wire::map::{ClusterMap, MapUpdate};
use holdfast_wire::metadata::Response;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a subscriber needs of the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Part {
    /// Nodes, views and homes: for a mount.
    Routes,
    /// The sessions too: for a tool, or a storage node of release 0.1.0.
    Sessions,
    /// The credentials and families too: for a storage node.
    Access,
}

impl Part {
    /// The part whose map it gets. Credentials and families travel beside the map.
    fn of_map(self) -> Self {
        match self {
            Self::Routes => Self::Routes,
            Self::Sessions | Self::Access => Self::Sessions,
        }
    }

    /// The version at which it last changed.
    fn changed(self, machine: &Cluster) -> MapVersion {
        match self {
            Self::Routes => machine.deltas.routes_changed(machine.version()),
            Self::Sessions | Self::Access => machine.version(),
        }
    }
}

/// What a subscriber has, and what it asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    pub(crate) version: MapVersion,
    pub(crate) part: Part,
}

/// The waiting requests, each with the version that its sender has.
#[derive(Debug, Default)]
pub(crate) struct Subscribers {
    waiting: LongPolls<Part, MapVersion>,
    /// The change of each part that was last sent.
    told: BTreeMap<Part, MapVersion>,
    /// The whole maps that were built, under [`Part::of_map`].
    whole: BTreeMap<Part, Arc<ClusterMap>>,
}

impl Subscribers {
    /// Answers a request for the map. With `wait`, holds it while the sender's part is current.
    pub(crate) fn ask(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, have: Known, wait: bool) {
        let machine = &cx.replica.machine;
        let is_current = (have.part.changed(machine)..=machine.version()).contains(&have.version);
        if is_current && wait && !waiter.is_due(cx.clock.now()) {
            return self.waiting.push(have.part, waiter, have.version);
        }
        let response = self.response(cx, have);
        cx.answer(waiter.asker, None, Ok(response));
    }

    /// Sends each part that has changed to its subscribers.
    pub(crate) fn publish(&mut self, cx: &mut ClusterContext<'_>) {
        for part in [Part::Access, Part::Sessions, Part::Routes] {
            let changed = part.changed(&cx.replica.machine);
            if self.told.insert(part, changed) == Some(changed) {
                continue;
            }
            self.whole.retain(|of, map| *of != part.of_map() || map.version >= changed);
            let mut built = BTreeMap::new();
            for (waiter, version) in self.waiting.take_if(part, |version| *version < changed) {
                let response = built.entry(version).or_insert_with(|| self.response(cx, Known { version, part }));
                cx.answer(waiter.asker, None, Ok(response.clone()));
            }
        }
    }

    /// Answers the requests that have reached their deadline. A mount learns the current version, so that a server
    /// which has restarted since the routes last changed need not send it the whole map.
    pub(crate) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        while let Some((part, waiter, version)) = self.waiting.pop_due(cx.clock.now()) {
            let response = self.response(cx, Known { version, part });
            cx.answer(waiter.asker, None, Ok(response));
        }
    }

    /// All waiting requests.
    pub(crate) fn waiters(&self) -> impl Iterator<Item = Waiter> + '_ {
        self.waiting.waiters()
    }

    fn response(&mut self, cx: &ClusterContext<'_>, have: Known) -> Response {
        let update = self.update(cx, have);
        if have.part == Part::Access {
            let access = Box::new(cx.replica.machine.access_for(&update));
            match cx.replica.machine.revocations_for(&update) {
                Some(revocations) => Response::MapWithRevocations(update, access, Box::new(revocations)),
                None => Response::MapV2(update, access),
            }
        } else {
            Response::Map(update)
        }
    }

    /// The update that brings a subscriber to the newest version of its part.
    fn update(&mut self, cx: &ClusterContext<'_>, have: Known) -> MapUpdate {
        let machine = &cx.replica.machine;
        let version = machine.version();
        if have.version == version {
            return MapUpdate::Unchanged;
        }
        let newer = match have.part {
            Part::Routes => machine.deltas.routes_since(have.version, version),
            Part::Sessions | Part::Access => machine.deltas.all_since(have.version, version),
        };
        if let Some(newer) = newer.filter(|newer| have.version.0 > 0 && newer.len() <= cx.config.limits.map_deltas) {
            return MapUpdate::Delta(Box::new(deltas::merge(newer, have.version, version)));
        }
        let part = have.part.of_map();
        if let Some(map) = self.whole.get(&part).filter(|map| map.version >= part.changed(machine)) {
            return MapUpdate::Full(Arc::clone(map));
        }
        let map = Arc::new(if part == Part::Routes { machine.routes() } else { machine.whole_map() });
        self.whole.insert(part, Arc::clone(&map));
        MapUpdate::Full(map)
    }
}
