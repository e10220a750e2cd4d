//! A rolling upgrade during a seed's faults: an operator upgrades servers, rolls some back, and tries to finalize at
//! random moments.
//!
//! An old server is this build's core, announcing only the levels of a release. That models the release only if
//! it can read everything that is committed before finalizing, so the run checks that too.

use super::{Local, Sim};
use holdfast_journal::memory::Loss;
use holdfast_metadata_core::compat::{release_reads_entry, release_reads_row};
use holdfast_metadata_core::{Caller, Input};
use holdfast_sim::Actor;
use holdfast_store::{KeyRange, View};
use holdfast_types::{NodeId, ShardId};
use holdfast_wire::build::Build;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::{Envelope, Request};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The three metadata servers and the storage nodes that are there from the start.
const MEMBERS: u32 = 7;
/// Shorter than the pause between two steps of the operator, so that no attempt to finalize overlaps a rollback.
const PATIENCE: Duration = Duration::from_millis(100);

/// Which build each server runs. By default all run this one, and no operator acts.
#[derive(Default)]
pub(super) struct Upgrade {
    /// The release that the cluster starts with. `None`: no upgrade.
    release: Option<Build>,
    old: BTreeSet<Actor>,
    /// The builds that peers have announced to each metadata server since it last started.
    announced: BTreeMap<(Actor, Actor), Build>,
    /// The servers that the operator has removed, or may. They hold no attempt to finalize up.
    removed: BTreeSet<Actor>,
    rollbacks: u32,
    attempts: u64,
    /// The operator has asked to finalize with every server upgraded, and does no more rollbacks.
    decided: bool,
    /// The number of the first mount that began after both shards had the newest level.
    first_new_mount: Option<usize>,
}

impl Upgrade {
    pub(super) fn build_of(&self, actor: Actor) -> Build {
        self.release.filter(|_| self.old.contains(&actor)).unwrap_or(Build::THIS)
    }

    pub(super) fn server_starts(&mut self, server: Actor) {
        self.announced.retain(|(at, _), _| *at != server);
    }

    /// Another server has taken this one's place, and will announce itself.
    pub(super) fn server_replaced(&mut self, server: Actor) {
        self.announced.retain(|(_, from), _| *from != server);
    }

    pub(super) fn removes(&mut self, server: Actor) {
        self.removed.insert(server);
    }

    /// Whether a mount has had the newest level from its start.
    pub(super) fn is_new_mount(&self, number: usize) -> bool {
        self.release.is_none() || self.first_new_mount.is_some_and(|first| number >= first)
    }

    /// Whether no rollback will follow.
    pub(super) fn may_finalize(&self) -> bool {
        self.release.is_none() || self.decided
    }
}

impl Sim {
    /// Makes all servers start with `release`.
    pub(super) fn plan_upgrade(&mut self, release: Build) {
        self.upgrade = Upgrade { release: Some(release), old: (0..MEMBERS).map(Actor).collect(), ..Upgrade::default() };
        self.world.after(self.director, Duration::from_secs(2), Local::Operate);
    }

    /// Whether every metadata server has applied the newest level.
    pub(super) fn is_finalized(&self) -> bool {
        self.servers
            .iter()
            .all(|server| server.process.as_ref().is_some_and(|process| process.core.level() == Level::NEWEST))
    }

    /// The handshake before a message to a metadata server.
    pub(super) fn shake_hands(&mut self, at: usize, from: Actor) {
        let (server, build) = (self.servers[at].actor, self.upgrade.build_of(from));
        let caller = match (self.server_of(from), self.node_of(from)) {
            (Some(peer), _) => Caller::Server(self.servers[peer].id),
            (None, Some(node)) => Caller::Storage(NodeId(node as u64 + 1)),
            (None, None) => return,
        };
        if self.upgrade.release.is_some() && self.upgrade.announced.insert((server, from), build) != Some(build) {
            self.server_input(at, Input::Connected { from: caller, build });
        }
    }

    /// One step of the operator, who begins once the pool is formed.
    pub(super) fn operate(&mut self) {
        if self.is_finalized() {
            return self.await_shard_1();
        }
        let pause = Duration::from_millis(self.prng.between(200, 1_200));
        self.world.after(self.director, pause, Local::Operate);
        if self.leaders_map().is_none_or(|map| map.views.is_empty()) {
            return;
        }
        let (old, new): (Vec<_>, Vec<_>) = (0..MEMBERS).map(Actor).partition(|actor| self.upgrade.old.contains(actor));
        match self.prng.below(10) {
            0..5 if !old.is_empty() => {
                let actor = old[self.prng.below(old.len() as u64) as usize];
                self.upgrade.old.remove(&actor);
                self.restart_with_its_build(actor);
            }
            5 if !new.is_empty() && !self.upgrade.decided => {
                let actor = new[self.prng.below(new.len() as u64) as usize];
                self.upgrade.old.insert(actor);
                self.upgrade.rollbacks += 1;
                self.restart_with_its_build(actor);
            }
            // Finalize a fully upgraded cluster only after a rollback, so that every run has one.
            _ if self.upgrade.rollbacks > 0 || !old.is_empty() => self.try_to_finalize(),
            _ => {}
        }
    }

    /// Shard 1 follows shard 0 to the new level, and tells the mounts.
    fn await_shard_1(&mut self) {
        let mut running = self.servers.iter().filter_map(|server| server.process.as_ref());
        if running.all(|process| process.core.volumes_level() == Level::NEWEST) {
            self.upgrade.first_new_mount = Some(self.record.mounts.len());
        } else {
            self.world.after(self.director, PATIENCE, Local::Operate);
        }
    }

    fn restart_with_its_build(&mut self, actor: Actor) {
        if self.world.is_up(actor) {
            self.crash_actor(actor, Loss::Process);
            self.restart_if_free(actor);
        }
    }

    fn try_to_finalize(&mut self) {
        let Some(at) = self.leader_of(0) else { return };
        let leader = self.servers[at].actor;
        // The real command asks each server for its build, so it stops at a rollback that the leader has not seen yet.
        let is_mistaken = |old: &Actor| self.upgrade.announced.get(&(leader, *old)) == Some(&Build::THIS);
        if !self.world.is_running(leader) || self.upgrade.old.iter().any(is_mistaken) {
            return;
        }
        // The attempt might succeed, although the operator still has rollbacks in mind.
        if !self.upgrade.old.is_empty() && self.upgrade.old.is_subset(&self.upgrade.removed) {
            return;
        }
        if self.upgrade.old.is_empty()
            && !std::mem::replace(&mut self.upgrade.decided, true)
            && let Err(reason) = self.check_release_reads_all()
        {
            return self.fail(reason);
        }
        self.upgrade.attempts += 1;
        // No client uses this request number, so the simulator discards the reply.
        let request = u64::MAX - self.upgrade.attempts;
        let envelope = Envelope::outside(ShardId::CLUSTER, Request::RaiseLevel { to: Level::NEWEST });
        let deadline = self.world.local_now(leader) + PATIENCE;
        self.server_input(at, Input::Request { request, from: Caller::Admin, envelope, deadline });
    }

    /// Checks that the previous release can read all entries and rows. Also fails if the level was raised too early.
    fn check_release_reads_all(&self) -> Result<(), String> {
        for (shard, truth) in self.truth.iter().enumerate() {
            let mut commands = truth.entries.values().map(|committed| &committed.entry).filter(|entry| entry.kind == 0);
            if let Some(entry) = commands.find(|entry| !release_reads_entry(&entry.data)) {
                return Err(format!("shard {shard} committed {entry:?} before finalizing: the release cannot read it"));
            }
        }
        let tables = self.servers.iter().flat_map(|server| &server.tables);
        let mut rows = tables.flat_map(|table| table.range(KeyRange::prefix(Vec::<u8>::new())).flatten());
        match rows.find(|(key, _)| !release_reads_row(key)) {
            Some(row) => Err(format!("{row:?} was written before finalizing: the release cannot read it")),
            None => Ok(()),
        }
    }
}
