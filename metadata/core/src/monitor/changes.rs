//! Turns administrative requests into events.
//!
//! A request becomes an event when shard 0's state shows its effect and did not before. So a refusal and a retry leave
//! no event, and a change whose caller has timed out still does.

use super::audit::{credential_subject, is_administrator};
use super::draft::Draft;
use crate::api::{Caller, ticks};
use crate::cluster::hosts::new_credential;
use crate::cluster::moves::move_plan;
use crate::cluster::{Cluster, snapshots};
use crate::health::{node_subject, server_subject, shard_subject};
use holdfast_types::readable;
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::credential::{CredentialState, NewCredential, Scope};
use holdfast_wire::deletion::UNRETAINED_LABEL;
use holdfast_wire::health::{CLUSTER, volume_subject};
use holdfast_wire::hosts::HostRequest;
use holdfast_wire::lineage;
use holdfast_wire::metadata::Request;
use holdfast_wire::moves::{MoveChange, MoveRequest};
use holdfast_wire::rates::Rates;
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::{self, ScheduleRequest};
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::standby::StandbyChange;
use holdfast_wire::volume::Limits;
use std::collections::VecDeque;
use std::time::Duration;

/// How long a request may take to show its effect. Longer than an election.
const PATIENCE_TICKS: u64 = ticks(Duration::from_secs(15));
/// The most requests that wait: enough to fence every session of a large cluster at once.
const WAITING_MAX: usize = 4096;

#[derive(Debug)]
struct AwaitedChange {
    request: Request,
    draft: Draft,
    until: u64,
}

/// The requests whose effect has not shown yet.
#[derive(Debug, Default)]
pub(super) struct Changes {
    waiting: VecDeque<AwaitedChange>,
}

impl Changes {
    /// Watches for the effect of a request that this leader has accepted, if it is an administrative change.
    pub(super) fn expect(&mut self, from: Caller, request: &Request, cluster: &Cluster, tick: u64) {
        if let Request::Hosts(request) = request {
            return credential_changes(request, cluster).iter().for_each(|one| self.expect(from, one, cluster, tick));
        }
        if let Request::Snapshot(request) = request
            && let SnapshotRequest::CreateGroup(new) = &**request
        {
            let members = new.members().map(|member| Request::Snapshot(Box::new(SnapshotRequest::Create(member))));
            return members.for_each(|member| self.expect(from, &member, cluster, tick));
        }
        if from.credential().is_none() || is_in_effect(request, cluster) {
            return;
        }
        // Plugins keep their records in labels, which would fill the list.
        if matches!(request, Request::LabelVolume { .. })
            && !is_administrator(from, cluster)
            && !changes_schedule(request, cluster)
            && !changes_rates(request, cluster)
        {
            return;
        }
        // So would the scheduler's snapshots.
        if from
            .credential()
            .and_then(|id| cluster.credentials.get(id))
            .is_some_and(|row| row.name == scheduler::CREDENTIAL)
        {
            return;
        }
        let Some(draft) = describe(request, cluster) else { return };
        self.waiting.retain(|other| other.draft.message != draft.message);
        if self.waiting.len() == WAITING_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back(AwaitedChange {
            request: request.clone(),
            draft: draft.by(from, cluster),
            until: tick + PATIENCE_TICKS,
        });
    }

    /// Returns the events of the requests that have taken effect.
    pub(super) fn take_done(&mut self, cluster: &Cluster, tick: u64) -> Vec<Draft> {
        let mut done = Vec::new();
        self.waiting.retain(|AwaitedChange { request, draft, until }| {
            let is_done = tick <= *until && is_in_effect(request, cluster);
            done.extend(is_done.then(|| draft.clone()));
            tick <= *until && !is_done
        });
        done
    }
}

/// The requests that would do to the credentials what a registrar's request does.
fn credential_changes(request: &HostRequest, cluster: &Cluster) -> Vec<Request> {
    match request {
        HostRequest::Issue { host, purpose, .. } => vec![Request::CreateCredential(new_credential(*host, *purpose, 0))],
        HostRequest::Amend(amendment) => {
            let dropped = cluster.hosts.dropped_by(amendment).into_iter().filter_map(|id| cluster.credentials.get(id));
            dropped.map(|row| Request::RevokeCredential { name: row.name.clone() }).collect()
        }
        HostRequest::Begin
        | HostRequest::Read { .. }
        | HostRequest::Heard { .. }
        | HostRequest::MoveServer { .. }
        | HostRequest::RecordKey(_) => Vec::new(),
    }
}

/// Whether the state is as the request wants it. True for requests that are no administrative change.
fn is_in_effect(request: &Request, cluster: &Cluster) -> bool {
    let is_valid =
        |name| cluster.credentials.named(name).is_some_and(|(_, row)| row.standing == CredentialState::Valid);
    match request {
        Request::CreateVolume { name, .. }
        | Request::CreateReplicated { name, .. }
        | Request::CreateInPool { name, .. } => cluster.volume_named(name).is_some(),
        Request::DeleteVolume { name, .. } => cluster.volume_named(name).is_none(),
        Request::UndeleteVolume { volume, name } => cluster.volume_named(name).is_some_and(|now| now.id == *volume),
        Request::PurgeVolume { volume } => {
            !cluster.deleted.rows().contains_key(volume) && cluster.volumes.get(volume).is_none_or(|row| row.deleting)
        }
        Request::SetRetention { seconds } => cluster.deleted.retention().seconds == *seconds,
        Request::LimitVolume { name, limits } => cluster.volume_named(name).is_some_and(|now| now.limits() == *limits),
        Request::SetOpenPolicy { name, open } => cluster.volume_named(name).is_some_and(|now| now.open == *open),
        Request::FenceSession { session } | Request::EndSession { session } => !cluster.live.contains_key(session),
        Request::PlaceStorage { node, place } => {
            cluster.nodes.get(node).is_some_and(|row| row.place == *place || row.place == StoragePlace::Gone)
        }
        Request::AddServer { server, .. } => cluster.servers.contains_key(server),
        Request::AddToShard(new) => cluster.servers.contains_key(&new.server),
        Request::AbandonShard { server } => cluster.voters_of(cluster.shard_of(*server)).is_empty(),
        Request::RemoveServer { server } => {
            cluster.servers.get(server).is_some_and(|row| matches!(row.place, ServerPlace::Leaving | ServerPlace::Gone))
        }
        Request::RaiseLevel { to } => cluster.level() >= *to,
        Request::LabelVolume { volume, version, .. } => {
            cluster.volumes.get(volume).is_some_and(|row| row.labels_version > *version)
        }
        Request::Schedule(request) => match &**request {
            ScheduleRequest::SetTarget { name, target } => cluster.schedules.targets().get(name) == target.as_ref(),
            ScheduleRequest::DefineTarget { name, target, terms } => {
                cluster.schedules.target_state(name).is_some_and(|now| now.target == *target && now.terms == *terms)
            }
            ScheduleRequest::SetTargetTask { name, task, rules } => {
                let set =
                    cluster.schedules.target_tasks().values().find(|row| row.target == *name && row.task == *task);
                set.map(|row| &row.rules) == rules.as_ref()
            }
            ScheduleRequest::ChangeStandby { volume, change } => {
                match (change, cluster.schedules.standbys().get(volume)) {
                    (StandbyChange::Follow { following, .. }, now) => {
                        now.is_some_and(|now| now.following == *following)
                    }
                    (_, now) => now.is_none(),
                }
            }
            _ => true,
        },
        Request::Move(request) => is_move_in_effect(request, cluster),
        Request::Snapshot(request) => is_snapshot_in_effect(request, cluster),
        Request::CreateCredential(new) => is_valid(&new.name),
        Request::RevokeCredential { name } => !is_valid(name),
        Request::PublishVolume { volume, node, publication, .. } => {
            cluster.credentials.publication(*volume, node) == publication.as_ref()
        }
        _ => true,
    }
}

/// The event of a request, or `None` if it is about something that does not exist.
fn describe(request: &Request, cluster: &Cluster) -> Option<Draft> {
    let volume = |name: &str| cluster.volume_named(name).map(|_| volume_subject(name));
    let deleted = |id| cluster.deleted.rows().get(id).map(|row| volume_subject(&row.entry.record.name));
    let volume_of = |id| cluster.volumes.get(id).map(|row| volume_subject(&row.record.name));
    let (code, subject, what) = match request {
        Request::CreateCredential(new) => ("credential_created", credential_subject(&new.name), created(new, cluster)?),
        Request::RevokeCredential { name } => {
            ("credential_revoked", credential_subject(name), "was revoked, and its sessions are fenced".into())
        }
        Request::PublishVolume { volume, node, publication: Some(_), .. } => {
            ("volume_published", volume_of(volume)?, format!("was published to node {node}"))
        }
        Request::PublishVolume { volume, node, publication: None, .. } => {
            ("volume_unpublished", volume_of(volume)?, format!("is no longer published to node {node}"))
        }
        Request::LabelVolume { volume, labels, .. } if changes_schedule(request, cluster) => {
            let Schedule { snapshots, backups } = Schedule::of(labels).ok()?;
            let snapshots = snapshots.map_or_else(|| "none".into(), |rules| rules.to_string());
            let backups = backups.map_or_else(|| "none".into(), |(rules, target)| format!("{rules} to {target}"));
            ("schedule_set", volume_of(volume)?, format!("now has snapshots {snapshots} and backups {backups}"))
        }
        Request::LabelVolume { volume, labels, .. } if changes_rates(request, cluster) => {
            let rates = Some(Rates::of(labels).ok()?).filter(Rates::limits_any);
            let rates = rates.map_or_else(|| "no rate limit".into(), |rates| rates.to_string());
            ("volume_limited", volume_of(volume)?, format!("now has {rates}"))
        }
        Request::Snapshot(request) => of_snapshot(request, cluster)?,
        Request::Move(request) => of_move(request, cluster)?,
        Request::Schedule(request) => of_schedules(request, cluster)?,
        Request::LabelVolume { volume, .. } => ("volume_labelled", volume_of(volume)?, "has new labels".into()),
        Request::CreateReplicated { name, limits, replicas, .. } => (
            "volume_created",
            volume_subject(name),
            format!("was created with {} and replicas={replicas}", shown(*limits)),
        ),
        Request::CreateInPool { name, limits, pool, replicas, .. } => {
            let replicas = replicas.unwrap_or(cluster.settings.replicas);
            let what = format!("was created in pool {pool} with {} and replicas={replicas}", shown(*limits));
            ("volume_created", volume_subject(name), what)
        }
        Request::CreateVolume { name, limits, .. } => {
            ("volume_created", volume_subject(name), format!("was created with {}", shown(*limits)))
        }
        Request::DeleteVolume { name, .. } => {
            let entry = cluster.named(name)?;
            let kept = format!("is kept for {}", readable::seconds(cluster.deleted.retention().seconds));
            let is_kept = cluster.is_retained(entry) && !entry.labels.contains_key(UNRETAINED_LABEL);
            let fate = if is_kept { &kept } else { "purged" };
            ("volume_deleted", volume_subject(name), format!("(id {}) was deleted and {fate}", entry.record.id.0))
        }
        Request::UndeleteVolume { volume, name } => {
            ("volume_undeleted", deleted(volume)?, format!("(id {}) was undeleted as {name}", volume.0))
        }
        Request::PurgeVolume { volume } => ("volume_purged", deleted(volume)?, format!("(id {}) was purged", volume.0)),
        Request::SetRetention { seconds } => {
            ("retention_set", CLUSTER.into(), format!("now keeps deleted volumes for {seconds} s"))
        }
        Request::LimitVolume { name, limits } => {
            ("volume_limited", volume(name)?, format!("now has {}", shown(*limits)))
        }
        Request::SetOpenPolicy { name, open } => {
            ("volume_policy_set", volume(name)?, format!("now has open={} open_wait={}", open.rule, open.wait))
        }
        Request::FenceSession { session } | Request::EndSession { session } => {
            let row = cluster.live.get(session)?;
            let name = snapshots::record(cluster, row.grant.volume).map_or("(deleted)".into(), |record| record.name);
            let what = format!("of volume {name} on {} ({}) was fenced", row.client.host, row.client.mount_point);
            ("session_fenced", format!("session {}", session.0), what)
        }
        Request::PlaceStorage { node, place } => {
            let (code, what) = match place {
                StoragePlace::In => ("node_drain_cancelled", "is back in use".into()),
                StoragePlace::Draining => ("node_drain_started", "is to be drained".into()),
                StoragePlace::Leaving { successor: Some(new) } => {
                    ("node_removal_started", format!("is to be replaced by node {}", new.0))
                }
                StoragePlace::Leaving { successor: None } => ("node_removal_started", "is to be removed".into()),
                StoragePlace::Gone => return None,
            };
            (code, cluster.nodes.get(node).map(|_| node_subject(*node))?, what)
        }
        Request::AddServer { server, address, replaces } => {
            let instead = replaces.map(|old| format!(" in place of server {}", old.0)).unwrap_or_default();
            ("server_added", server_subject(*server), format!("({address}) was added{instead}"))
        }
        Request::AddToShard(new) => (
            "server_added",
            server_subject(new.server),
            format!("({}) was added to shard {}", new.address, new.shard.0),
        ),
        Request::AbandonShard { server } => {
            ("shard_abandoned", shard_subject(cluster.shard_of(*server)), "is to be removed with its servers".into())
        }
        Request::RemoveServer { server } => {
            let subject = cluster.servers.get(server).map(|_| server_subject(*server))?;
            ("server_removal_started", subject, "is to be removed".into())
        }
        Request::RaiseLevel { to } => ("upgrade_finalized", CLUSTER.into(), format!("is at feature level {to}")),
        _ => return None,
    };
    Some(Draft::new(code, &subject, format!("{subject} {what}"), "requested"))
}

fn is_snapshot_in_effect(request: &SnapshotRequest, cluster: &Cluster) -> bool {
    let families = &cluster.families;
    match request {
        SnapshotRequest::Create(new) => {
            let row =
                cluster.volumes.get(&new.volume).and_then(|volume| families.named(&volume.record.name, &new.name));
            row.is_some_and(|row| row.pending.is_none() && row.nonce == new.nonce)
        }
        SnapshotRequest::Delete { snapshot } => families.listed(*snapshot).is_none(),
        SnapshotRequest::Clone { snapshot, nonce, .. } | SnapshotRequest::Rollback { snapshot, nonce, .. } => {
            families.listed(*snapshot).is_some_and(|found| families.has_nonce(found.family, *nonce))
        }
        SnapshotRequest::Seal(_) | SnapshotRequest::List { .. } | SnapshotRequest::Measure { .. } => true,
        // `expect` watches each member of a group by itself.
        SnapshotRequest::CheckGroup(_) | SnapshotRequest::CreateGroup(_) | SnapshotRequest::SealGroup(_) => true,
    }
}

fn is_move_in_effect(request: &MoveRequest, cluster: &Cluster) -> bool {
    match request {
        MoveRequest::Begin { volume, .. } => cluster.moves.get(*volume).is_some(),
        MoveRequest::Change { change: MoveChange::Switch { copy, .. }, .. } => {
            cluster.volumes.get(copy).is_some_and(|row| row.labels.contains_key(lineage::VOLUME_LABEL))
        }
        MoveRequest::Change { change: MoveChange::Cancel { copy }, .. } => {
            cluster.volumes.get(copy).is_none_or(|row| row.deleting)
        }
        MoveRequest::Change { .. } | MoveRequest::List | MoveRequest::Generations { .. } => true,
    }
}

fn of_move(request: &MoveRequest, cluster: &Cluster) -> Option<(&'static str, String, String)> {
    let (MoveRequest::Begin { volume, .. } | MoveRequest::Change { volume, .. }) = request else { return None };
    let subject = volume_subject(&cluster.volumes.get(volume)?.record.name);
    match request {
        MoveRequest::Begin { .. } => Some(("volume_move_started", subject, "is being moved".into())),
        MoveRequest::Change { change: MoveChange::Switch { copy, .. }, .. } => {
            let place = move_plan::describe(cluster, &cluster.volumes.get(copy)?.record);
            Some((
                "volume_moved",
                subject,
                format!("(id {}) has moved to {place}, and has the id {}", volume.0, copy.0),
            ))
        }
        MoveRequest::Change { change: MoveChange::Cancel { .. }, .. } => {
            Some(("volume_move_cancelled", subject, "is no longer being moved".into()))
        }
        _ => None,
    }
}

fn of_schedules(request: &ScheduleRequest, cluster: &Cluster) -> Option<(&'static str, String, String)> {
    match request {
        ScheduleRequest::SetTarget { name, target } => {
            let what = target.as_ref().map_or_else(|| "was removed".into(), |target| format!("is now {}", target.url));
            Some(("backup_target_set", format!("backup target {name}"), what))
        }
        ScheduleRequest::DefineTarget { name, target, .. } => {
            Some(("backup_target_set", format!("backup target {name}"), format!("is now {}", target.url)))
        }
        ScheduleRequest::SetTargetTask { name, task, rules } => {
            let what = format!("now has {task}s {}", rules.as_deref().unwrap_or("none"));
            Some(("schedule_set", format!("backup target {name}"), what))
        }
        ScheduleRequest::ChangeStandby { volume, change } => {
            let subject = volume_subject(&cluster.volumes.get(volume)?.record.name);
            match change {
                StandbyChange::Follow { following, .. } => {
                    Some(("standby_set", subject, format!("now follows {} at {}", following.source, following.target)))
                }
                StandbyChange::Promote { .. } if cluster.schedules.standbys().contains_key(volume) => {
                    Some(("standby_promoted", subject, "was promoted".into()))
                }
                StandbyChange::Cancel { .. } if cluster.schedules.standbys().contains_key(volume) => {
                    Some(("standby_set", subject, "is no longer a standby".into()))
                }
                _ => None,
            }
        }
        _ => None,
    }
}

/// The code, subject and text of a request about snapshots.
fn of_snapshot(request: &SnapshotRequest, cluster: &Cluster) -> Option<(&'static str, String, String)> {
    let volume_of = |id| cluster.volumes.get(id).map(|row| volume_subject(&row.record.name));
    Some(match request {
        SnapshotRequest::Create(new) => {
            ("snapshot_created", volume_of(&new.volume)?, format!("has the new snapshot {}", new.name))
        }
        SnapshotRequest::Delete { snapshot } => {
            let found = cluster.families.listed(*snapshot)?;
            ("snapshot_deleted", volume_subject(&found.volume), format!("no longer has the snapshot {}", found.name))
        }
        SnapshotRequest::Clone { snapshot, name, limits, .. } => {
            let from = cluster.families.listed(*snapshot)?.full_name();
            ("volume_created", volume_subject(name), format!("was created from {from} with {}", shown(*limits)))
        }
        SnapshotRequest::Rollback { snapshot, .. } => {
            let found = cluster.families.listed(*snapshot)?;
            ("volume_rolled_back", volume_of(&found.source)?, format!("was rolled back to the snapshot {}", found.name))
        }
        SnapshotRequest::Seal(_)
        | SnapshotRequest::List { .. }
        | SnapshotRequest::Measure { .. }
        | SnapshotRequest::CheckGroup(_)
        | SnapshotRequest::CreateGroup(_)
        | SnapshotRequest::SealGroup(_) => return None,
    })
}

fn changes_schedule(request: &Request, cluster: &Cluster) -> bool {
    let Request::LabelVolume { volume, labels, .. } = request else { return false };
    cluster.volumes.get(volume).is_some_and(|row| Schedule::of(&row.labels) != Schedule::of(labels))
}

fn changes_rates(request: &Request, cluster: &Cluster) -> bool {
    let Request::LabelVolume { volume, labels, .. } = request else { return false };
    cluster.volumes.get(volume).is_some_and(|row| Rates::of(&row.labels) != Rates::of(labels))
}

/// What a new credential is, or `None` if its volume does not exist.
fn created(new: &NewCredential, cluster: &Cluster) -> Option<String> {
    let reach = match &new.scope {
        Scope::Node { node } => format!(" for node {node}"),
        Scope::Mount { volume, read_only, root_squash } => {
            let access = if *read_only { "read" } else { "write" };
            let squash = if *root_squash { " with root squash" } else { "" };
            format!(" to {access} {}{squash}", volume_subject(&cluster.volumes.get(volume)?.record.name))
        }
        Scope::Administrator | Scope::Observer | Scope::Provisioner | Scope::Client => String::new(),
    };
    let lifetime = new.lifetime_seconds.map(|seconds| format!(", for {seconds} s")).unwrap_or_default();
    Some(format!("was created with the role {}{reach}{lifetime}", new.scope.role().name()))
}

fn shown(limits: Limits) -> String {
    let limit = |limit: Option<u64>| limit.map_or_else(|| "none".to_owned(), |limit| limit.to_string());
    format!("bytes={} inodes={}", limit(limits.bytes), limit(limits.inodes))
}
