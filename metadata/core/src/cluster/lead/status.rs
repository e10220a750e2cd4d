//! Gathers what the leader knows for the cluster's status and for the health model. It changes nothing.

use super::losses::MarkedGroups;
use crate::cluster::attempts::move_rules;
use crate::cluster::context::ClusterContext;
use crate::cluster::credentials::uptime::Uptime;
use crate::cluster::encryption;
use crate::cluster::hosts::host_contacts::{HostContacts, hosts_of_sessions};
use crate::cluster::moves::move_guard;
use crate::cluster::nodes::Nodes;
use crate::cluster::nodes::status::with_sessions;
use crate::cluster::schedules::runs::Now;
use crate::cluster::schedules::scheduling;
use crate::cluster::servers::shard_choice;
use crate::health::Observation;
use crate::requests::cluster::ReplyForm;
use holdfast_types::{ShardId, VolumeId};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::metadata::Response;
use holdfast_wire::moves::Move;
use holdfast_wire::upgrade::ClusterStatusV2;
use std::collections::{BTreeMap, BTreeSet};

/// The parts of the leader that a status reads.
pub(super) struct Observer<'a> {
    pub(super) nodes: &'a Nodes,
    pub(super) hosts: &'a HostContacts,
    pub(super) uptime: &'a Uptime,
    pub(super) marked: &'a MarkedGroups,
}

impl Observer<'_> {
    /// The cluster's status, in the form that the caller expects.
    pub(super) fn status(&self, cx: &ClusterContext<'_>, form: ReplyForm) -> Response {
        match form {
            ReplyForm::Plain => Response::Status(Box::new(self.nodes.status(cx))),
            ReplyForm::Extended => Response::StatusV2(Box::new(self.extended_status(cx))),
        }
    }

    fn extended_status(&self, cx: &ClusterContext<'_>) -> ClusterStatusV2 {
        let mut seen = self.observe(cx);
        let mut extensions = Extensions::default().with(&seen.faults);
        if !seen.shards.0.is_empty() {
            extensions.set(&seen.shards);
        }
        if !seen.hosts.hosts.is_empty() {
            seen.hosts.sessions = hosts_of_sessions(&cx.replica.machine);
            extensions.set(&seen.hosts);
        }
        ClusterStatusV2 {
            status: with_sessions(seen.status.clone(), &cx.replica.machine, cx.shards),
            level: seen.level,
            metadata_builds: cx.builds.metadata().clone(),
            storage_builds: cx.builds.storage().clone(),
            extensions: extensions.with(&seen.pools).with(&(cx.assess)(cx.replica, seen)),
        }
    }

    /// What the health model needs to know from this leader.
    pub(super) fn observe(&self, cx: &ClusterContext<'_>) -> Observation {
        let machine = &cx.replica.machine;
        let now = Now { uptime_ms: self.uptime.peek(&machine.credentials, cx.clock.now()), wall: cx.clock.stamp() };
        let tasks = scheduling::all_statuses(machine, now);
        let standbys = scheduling::standby_statuses(machine, VolumeId(0), now).filter(|one| !one.is_deleted).collect();
        let shards = shard_choice::summaries(machine, cx.shards);
        let with_outage = |moving: Move| {
            let outage = move_guard::outage(self.nodes.liveness(cx), cx.shards, moving.copy.id);
            (moving, outage)
        };
        let waiting = machine.unmarked_groups().into_iter().map(|(_, group)| group);
        let (uncompared, unmarked): (BTreeSet<_>, _) = waiting.partition(|group| machine.is_uncompared(*group));
        let (mut rivals, mut lost_files) = (BTreeMap::new(), Vec::new());
        for entry in machine.volumes.values().filter(|entry| !entry.deleting) {
            let name = || entry.record.name.clone();
            rivals.extend(scheduling::rival(machine, entry).map(|rival| (name(), rival)));
            lost_files.extend(cx.shards.lost_files(entry.record.id).map(|count| (name(), count)));
        }
        Observation {
            hosts: self.hosts.list(machine, cx.clock.ticks()),
            former_hosts: self.hosts.former(machine, cx.clock.ticks()),
            tasks,
            standbys,
            rivals,
            moves: move_rules::statuses(machine, now.wall).into_iter().map(with_outage).collect(),
            overfull: machine.overfull().map(|volume| machine.volumes[&volume].record.name.clone()).collect(),
            shards,
            unmarked: unmarked.into_iter().chain(self.marked.uncounted(self.nodes.liveness(cx))).collect(),
            uncompared: uncompared.len(),
            lost_files,
            is_encrypted: encryption::is_encrypted(machine, cx.directories),
            rollback_witnesses: machine.timeline.rollback().map(|it| it.witnesses.clone()).unwrap_or_default(),
            empty_shards: machine
                .shards_in_use()
                .filter(|id| *id != ShardId::VOLUMES && !machine.holds_data(*id))
                .collect(),
            scheduler: scheduling::busy_scheduler(cx.replica),
            ..self.nodes.observe(cx)
        }
    }
}
