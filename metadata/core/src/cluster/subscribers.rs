//! Requests that wait for the next version of the cluster map.

use super::context::ClusterContext;
use crate::replies::{Asker, Waiter};
use holdfast_types::MapVersion;
use holdfast_wire::map::MapUpdate;
use holdfast_wire::metadata::Response;

/// What a subscriber has, and what it asked for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    pub(super) version: MapVersion,
    /// It is a storage node, which also needs the credentials.
    pub(super) with_access: bool,
}

/// The waiting requests, each with the version that its sender has.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    waiting: Vec<(Waiter, Known)>,
    /// The version that was last sent.
    told: MapVersion,
}

impl Subscribers {
    /// Answers a request for the map. With `wait`, holds it while the sender's version is current.
    pub(super) fn ask(&mut self, cx: &mut ClusterContext<'_>, waiter: Waiter, have: Known, wait: bool) {
        let update = cx.replica.machine.map_since(have.version, cx.config.limits.map_deltas);
        if update == MapUpdate::Unchanged && wait && !waiter.is_due(cx.clock.now()) {
            return self.waiting.push((waiter, have));
        }
        let response = if have.with_access {
            let access = Box::new(cx.replica.machine.access_for(&update));
            Response::MapV2(update, access)
        } else {
            Response::Map(update)
        };
        cx.answer(waiter.asker, None, Ok(response));
    }

    /// Sends a new map version to the subscribers.
    pub(super) fn publish(&mut self, cx: &mut ClusterContext<'_>) {
        let version = cx.replica.machine.version();
        if std::mem::replace(&mut self.told, version) != version {
            for (waiter, have) in std::mem::take(&mut self.waiting) {
                self.ask(cx, waiter, have, false);
            }
        }
    }

    /// Answers the requests that have reached their deadline.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        let now = cx.clock.now();
        for (waiter, _) in self.waiting.extract_if(.., |(waiter, _)| waiter.is_due(now)) {
            cx.answer(waiter.asker, None, Ok(Response::Map(MapUpdate::Unchanged)));
        }
    }

    /// Takes the senders of all waiting requests.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Asker> + '_ {
        self.waiting.drain(..).map(|(waiter, _)| waiter.asker)
    }
}
