//! The faults and final checks of the `Rebuild` flavour: storage nodes join, drain, stay down and are removed while
//! others fail.

use super::node::DISK;
use super::{Phase, Sim};
use holdfast_journal::memory::Loss;
use holdfast_sim::{Actor, WorldTime};
use holdfast_storage_core::local::{KeyRange, LocalCommand, LocalOutcome};
use holdfast_types::{NodeId, ShardId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::metadata::Request;
use std::time::Duration;

/// All groups must be on their homes within this time after the faults have ended and the clients have unmounted.
const AT_HOME_WITHIN: Duration = Duration::from_secs(180);

/// A change to the pool.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    /// The spare node joins.
    Join,
    /// A node starts to drain.
    Drain,
    /// All drains are cancelled.
    Undo,
    /// A node is removed permanently.
    Remove,
    /// A node stays down for long enough to be marked out.
    LongAway,
}

impl Sim {
    /// Keeps the spare node down until it joins.
    pub(super) fn hold_back(&mut self, at: usize) {
        let actor = self.nodes[at].actor;
        self.world.crash(actor);
    }

    pub(super) fn change_pool(&mut self, change: Change) {
        let nodes: Vec<Actor> = self.nodes.iter().map(|node| node.actor).collect();
        let any = NodeId(self.prng.between(1, nodes.len() as u64));
        match change {
            Change::Join => nodes.into_iter().for_each(|actor| self.restart_if_free(actor)),
            Change::Drain => self.place_storage(any, StoragePlace::Draining),
            Change::Undo => {
                for node in 1..=nodes.len() as u64 {
                    self.place_storage(NodeId(node), StoragePlace::In);
                }
            }
            Change::Remove if self.stats.removals_asked == 0 => {
                self.stats.removals_asked += 1;
                self.place_storage(any, StoragePlace::Leaving { successor: None });
            }
            Change::Remove => {}
            Change::LongAway => {
                let actor = nodes[any.0 as usize - 1];
                let over = self.prng.between(1_000, 15_000);
                let length = self.setup.out_after + Duration::from_millis(3_000 + over);
                self.leave_for_long(actor, Loss::Power, length);
            }
        }
    }

    /// Sends an administrator's placement request to the leader.
    fn place_storage(&mut self, node: NodeId, place: StoragePlace) {
        self.ask_as_admin(ShardId::CLUSTER, Request::PlaceStorage { node, place });
    }

    /// Describes what has not converged after the faults: a group that is still moving, or a leftover copy.
    pub(super) fn away_from_home(&self) -> Option<String> {
        let map = self.leaders_map()?;
        for (group, view) in self.groups_in_use(&map) {
            let homes = map.homes_of(group);
            if homes.len() != map.replicas_of(group) || !view.syncing.is_empty() {
                return Some(format!("{group} is still moving: {homes:?} {view:?}"));
            }
            // A removed node gets no more maps, so it keeps what it had.
            let members = self.nodes.iter().filter(|node| map.nodes.contains_key(&node.id));
            for node in members.filter(|node| !homes.contains(&(node.id, DISK))) {
                let Some(process) = &node.process else { continue };
                let list = LocalCommand::List { group, range: KeyRange::ALL, limit: 1 };
                match process.store.reader().serve(&list) {
                    Ok(LocalOutcome::Chunks { chunks }) if chunks.is_empty() => {}
                    other => return Some(format!("{} still has chunks of {group}: {other:?}", node.id)),
                }
            }
        }
        None
    }

    /// Whether all groups are on their homes. Fails once the deadline has passed.
    pub(super) fn is_at_home(&mut self) -> Result<bool, String> {
        assert_eq!(self.phase, Phase::Settling, "only called while settling");
        let since = *self.settling_since.get_or_insert(self.world.now());
        match self.away_from_home() {
            None => Ok(true),
            Some(reason) if self.world.now().since(since) > AT_HOME_WITHIN => Err(reason),
            Some(_) => Ok(false),
        }
    }
}

/// When settling began, if it has.
pub(super) type Since = Option<WorldTime>;
