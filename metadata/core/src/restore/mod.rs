//! Restores a cluster from a backup, by rewriting its tables for one server of each shard, which continues as that
//! shard's only voter. The server of shard 1 is also the only voter of shard 0.
//!
//! ```text
//! backup ──row by row──▶ Survey ──what storage nodes know──▶ Restoration ──row by row──▶ tables of those servers
//! ```
//! * Storage nodes, clients and chunks carry numbers that were issued after the backup. So every unique counter *leaps*
//!   by a margin plus the most that could have been issued since ([`leap`]). A second restore of the same backup leaps
//!   further.
//! * Every earlier session ends: shard 0 lists none, and each other shard releases those that it knew in the usual way.
//! * Newer views on the storage nodes take precedence (`groups`): an old view's members may have missed writes, and a
//!   disk outside that view may hold the only replica.
//! * File data is not rolled back, so the rows follow what happened to it since (`families`, `namespace`).
//! * A group that no storage node has listed, or only one that may have missed writes, serves only after the running cluster has compared it.
//! * Each volume starts a new branch of its history, so that its backups do not displace those from before.
//! * A credential, a host or a signing key that has ended since the backup stays ended (`revocations`, `hosts`).
//! * All other metadata servers are permanently removed, and their messages are ignored. The storage nodes' maps
//!   identify those that joined after the backup.
//!
//! Like the rest of this crate, the module is pure: it works on the rows and the table that it is given.

mod error;
mod families;
mod groups;
mod history;
mod hosts;
mod inventory;
pub mod leap;
mod namespace;
mod outcome;
mod plan;
mod revocations;
mod servers;
#[cfg(test)]
mod tests;

pub use error::RestoreError;
pub use inventory::Lister;
pub use outcome::Outcome;
pub use plan::{Plan, Server};

use crate::api::LogPosition;
use crate::cluster::Cluster;
use crate::command::home;
use crate::machine::Machine;
use crate::tables::absence;
use crate::tables::applied::{self, AppliedRow};
use crate::tables::cluster::{self as rows, NodeRow, SettingsRow, VolumeEntryRow};
use crate::tables::deleted::{self, DeletedRow};
use crate::tables::loss::{self, UNCOMPARED, UnmarkedRow};
use crate::tables::members;
use crate::tables::schedule;
use crate::tables::session::{self, EndedFloorRow, Phase, SessionRow};
use crate::tables::timeline::{self, TimelineRow};
use crate::tables::versions::{self, FamilyRow};
use crate::tables::volume::{self, VolumeRow};
use crate::tables::{Row, held, number_at, overwrites, snapshot, taking};
use bytes::Bytes;
use groups::Known;
use history::History;
use holdfast_store::{Batch, KeyRange, MemoryTable, Table, View};
use holdfast_types::{
    Epoch, GroupId, GroupRange, LogIndex, MapVersion, MemberId, NodeId, ServerId, SessionId, SetId, ShardId, Term,
    Timestamp, VolumeId,
};
use holdfast_wire::admin::{HeldByNode, StoragePlace};
use holdfast_wire::branches::Moment;
use holdfast_wire::credential::CredentialId;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::family::Family;
use holdfast_wire::hosts::Host;
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::map::{ClusterMap, NodeRecord};
use holdfast_wire::standby::{Point, Standby};
use holdfast_wire::volume::VolumeRecord;
use leap::Leap;
use namespace::{Decided, Namespace};
use std::collections::{BTreeMap, BTreeSet};

/// The end reason shown to the users of earlier sessions.
const ENDED: &str = "the metadata service was restored from a backup";

/// What a restore must first read from a backup: all of shard 0, and a summary of the others.
pub struct Survey {
    cluster: MemoryTable,
    applied: BTreeMap<ShardId, AppliedRow>,
    /// The highest session id that a shard of volumes knows.
    session_newest: SessionId,
    /// Sessions that are attached.
    attached: u64,
    volumes: BTreeMap<VolumeId, VolumeRecord>,
    /// The volumes that their shard has begun to remove.
    purged: BTreeSet<VolumeId>,
    families: BTreeMap<VolumeId, Family>,
    inodes: u64,
}

impl Default for Survey {
    fn default() -> Self {
        Self {
            cluster: MemoryTable::new(),
            applied: Default::default(),
            session_newest: SessionId(0),
            attached: 0,
            volumes: BTreeMap::new(),
            purged: BTreeSet::new(),
            families: BTreeMap::new(),
            inodes: 0,
        }
    }
}

/// The servers and nodes at the time of the backup, to be queried before the restore.
#[derive(Clone, Debug, Default)]
pub struct Before {
    pub version: MapVersion,
    /// Storage nodes, and where each listens.
    pub storage: BTreeMap<NodeId, String>,
    /// Metadata servers that had not left, and where each listens.
    pub servers: BTreeMap<ServerId, String>,
    /// The shard of each metadata server, including those that had left.
    pub shards: BTreeMap<ServerId, ShardId>,
    /// The storage nodes that had left.
    pub storage_gone: BTreeSet<NodeId>,
    /// Whether a volume had a snapshot.
    pub has_snapshots: bool,
    /// The hosts of `holdfast host`.
    pub hosts: BTreeMap<u64, Host>,
    /// The credentials that could administer.
    pub administrators: Vec<CredentialId>,
    /// The replicas and the groups that the cluster was formed with.
    pub formed_with: (u32, u32),
}

impl Survey {
    /// Takes in one row of the backup.
    ///
    /// # Errors
    /// [`RestoreError::Rows`]
    pub fn row(&mut self, shard: ShardId, key: &Bytes, value: &Bytes) -> Result<(), RestoreError> {
        let table = *key.first().ok_or_else(|| RestoreError::Rows("a row without a key".into()))?;
        if shard == ShardId::CLUSTER {
            let mut batch = Batch::new();
            batch.put(key.clone(), value.clone());
            self.cluster.commit(batch)?;
        }
        let session = || session_of(key);
        match table {
            applied::APPLIED => _ = self.applied.insert(shard, decode(key, value)?),
            _ if shard == ShardId::CLUSTER => {}
            session::SESSION => {
                self.session_newest = self.session_newest.max(session()?);
                self.attached += 1;
            }
            session::ENDED => self.session_newest = self.session_newest.max(session()?),
            session::ENDED_FLOOR => {
                self.session_newest = self.session_newest.max(decode::<EndedFloorRow>(key, value)?.floor);
            }
            volume::DROPPED if key.len() == 9 => {
                self.purged.insert(VolumeId(number_at(key, 0)));
            }
            versions::FAMILY => {
                let FamilyRow { family, .. } = decode(key, value)?;
                // Families follow the volumes' rows, which include those of snapshots.
                for snapshot in family.snapshots().keys() {
                    self.volumes.remove(snapshot);
                }
                self.families.insert(family.id, family);
            }
            volume::VOLUME => {
                let row: VolumeRow = decode(key, value)?;
                self.inodes += row.inodes_used;
                self.volumes.insert(row.record.id, row.record);
            }
            _ => {}
        }
        Ok(())
    }

    /// The servers and nodes to query before planning.
    ///
    /// # Errors
    /// [`RestoreError::Rows`]
    pub fn before(&self) -> Result<Before, RestoreError> {
        let machine = Cluster::load(&self.cluster)?;
        let gone = machine.nodes.iter().filter(|(_, row)| row.place == StoragePlace::Gone);
        Ok(Before {
            version: machine.shared_version(),
            storage: machine.present().map(|(id, row)| (*id, row.record.address.clone())).collect(),
            servers: machine.addresses(),
            shards: machine.servers.keys().map(|id| (*id, machine.shard_of(*id))).collect(),
            storage_gone: gone.map(|(id, _)| *id).collect(),
            has_snapshots: !machine.families.snapshots().is_empty(),
            hosts: machine.hosts.all().clone(),
            administrators: machine.credentials.administrators(),
            formed_with: (machine.settings.replicas, machine.settings.groups),
        })
    }

    /// The shards of volumes that a restore can bring back. A shard without volumes may be missing from the backup.
    ///
    /// # Errors
    /// [`RestoreError::Rows`] if the backup lacks a table that a restore needs.
    pub fn shards(&self) -> Result<Vec<ShardId>, RestoreError> {
        let has_table = |shard: &ShardId| self.applied.get(shard).is_some_and(|row| row.index.0 > 0);
        if let Some(shard) =
            std::iter::once(ShardId::CLUSTER).chain(self.needed_shards()?).find(|shard| !has_table(shard))
        {
            return Err(RestoreError::Rows(format!("metadata shard {} has no applied index", shard.0)));
        }
        Ok(Cluster::load(&self.cluster)?.shards_in_use().filter(has_table).collect())
    }

    /// The shards of volumes that a restore cannot do without, according to the rows of shard 0.
    ///
    /// # Errors
    /// [`RestoreError::Rows`]
    pub fn needed_shards(&self) -> Result<Vec<ShardId>, RestoreError> {
        Ok(servers::needed(&Cluster::load(&self.cluster)?).collect())
    }

    /// The number of volumes, and their total number of inodes.
    pub fn totals(&self) -> (usize, u64) {
        (self.volumes.len(), self.inodes)
    }

    /// Makes all the decisions of the restore.
    ///
    /// # Errors
    /// [`RestoreError`]. Nothing has been written.
    pub fn plan(self, plan: &Plan) -> Result<Restoration, RestoreError> {
        let machine = Cluster::load(&self.cluster)?;
        let all = || std::iter::once(ShardId::CLUSTER).chain(plan.servers.keys().copied());
        servers::check(&machine, self.shards()?, plan)?;
        let leap = Leap::between(plan.created, plan.now)
            .ok_or(RestoreError::Clock { created: plan.created.seconds, now: plan.now.seconds })?;
        let newer = |held: &&HeldByNode| {
            held.map.version > machine.shared_version() && held.map.formed() == machine.settings.groups
        };
        let newest = plan.held.iter().filter(|(_, held)| newer(held)).max_by_key(|(_, held)| held.map.version);
        let maps = || plan.held.values().map(|held| &held.map);
        // Leap from the highest value that the backup or any storage node knows.
        let known_version = maps().map(|map| map.version.0).max().unwrap_or(0);
        let known_session = maps().map(|map| map.session_newest).max().unwrap_or_default();
        let mut terms = machine.service_terms();
        maps().for_each(|map| terms.merge(&map.service_terms));
        let known_terms = terms.iter().map(|(_, term)| term);
        let term = self.applied.values().map(|row| row.term).chain(known_terms).max().unwrap_or_default();
        let term = Term(leap.term(term.0).ok_or(RestoreError::Exhausted("term"))?);
        let index = |row: &AppliedRow| Some(LogIndex(leap.index(row.index.0.max(known_version))?));
        let exhausted = |what| RestoreError::Exhausted(what);
        let at = |shard| Some((shard, LogPosition { index: index(&self.applied[&shard])?, term }));
        let at: BTreeMap<_, _> = all().map(at).collect::<Option<_>>().ok_or_else(|| exhausted("index"))?;
        let sessions = machine.settings.session_newest.max(known_session).max(self.session_newest);
        let sessions = SessionId(leap.session(sessions.0).ok_or_else(|| exhausted("session"))?);
        let began = Moment { serial: machine.settings.volume_newest, time: plan.now };
        let on_nodes = newest.map(|(_, held)| &held.map.breaks);
        let mut restoration = Restoration {
            history: History::new(&machine.breaks, on_nodes, at[&ShardId::CLUSTER].index, began),
            at,
            sessions,
            leap,
            applied: self.applied.clone(),
            servers: plan.servers.iter().map(|(shard, server)| (*shard, server.id)).collect(),
            now: plan.now,
            given_up: BTreeMap::new(),
            cluster: Batch::new(),
            entries: BTreeMap::new(),
            deleted: BTreeMap::new(),
            settings: machine.settings,
            decided: Decided::default(),
            outcome: Outcome {
                learned_from: newest.map(|(node, _)| *node),
                sessions: self.attached,
                shards_dropped: machine.shards_in_use().filter(|shard| !plan.servers.contains_key(shard)).collect(),
                ..Outcome::default()
            },
        };
        restoration.cluster(&self, machine, newest.map(|(_, held)| &held.map), plan)?;
        Ok(restoration)
    }
}

/// A planned restore, which produces the new servers' rows.
pub struct Restoration {
    /// Where each shard's log begins.
    pub at: BTreeMap<ShardId, LogPosition>,
    /// Every session up to this id has ended.
    sessions: SessionId,
    leap: Leap,
    applied: BTreeMap<ShardId, AppliedRow>,
    servers: BTreeMap<ShardId, ServerId>,
    now: Timestamp,
    /// The groups whose given-up data a shard has yet to mark.
    given_up: BTreeMap<(ShardId, GroupId), Epoch>,
    /// Shard 0's rows, except for its settings and its volumes.
    cluster: Batch,
    entries: BTreeMap<VolumeId, VolumeEntryRow>,
    deleted: BTreeMap<VolumeId, DeletedRow>,
    history: History,
    settings: SettingsRow,
    decided: Decided,
    outcome: Outcome,
}

impl Restoration {
    /// The result of the restore.
    pub fn outcome(&self) -> &Outcome {
        &self.outcome
    }

    /// The feature level of the restored cluster.
    pub fn level(&self) -> Level {
        Level::from_stored(self.settings.feature_level)
    }

    /// All rows of shard 0. They are final after the last [`Self::finish_volumes`].
    pub fn cluster_rows(&self) -> Batch {
        let mut batch = self.cluster.clone();
        batch.put(rows::settings(), self.settings.encode());
        for (id, entry) in &self.entries {
            batch.put(rows::volume(*id), self.on_new_branch(entry).encode());
        }
        for (id, row) in &self.deleted {
            batch.put(deleted::key(*id), DeletedRow { entry: self.on_new_branch(&row.entry), ..row.clone() }.encode());
        }
        let uncompared = self.outcome.uncompared.iter().filter(|_| self.outcome.are_files_compared);
        let uncompared = uncompared.flat_map(|group| self.servers.keys().map(|shard| ((*shard, *group), UNCOMPARED)));
        for ((shard, group), epoch) in uncompared.chain(self.given_up.clone()) {
            batch.put(loss::key(shard, group), UnmarkedRow { epoch }.encode());
        }
        if self.level().has(Feature::Timelines) {
            batch
                .put(timeline::key(), TimelineRow { floor: self.at[&ShardId::CLUSTER].index, rollback: None }.encode());
        }
        batch.put(loss::breaks(), self.history.breaks(&self.outcome).encode());
        batch
    }

    fn on_new_branch(&self, entry: &VolumeEntryRow) -> VolumeEntryRow {
        let saved = self.applied.get(&entry.record.id.shard()).map(|row| row.stamp);
        self.history.branch(entry, saved, &self.outcome)
    }

    /// Converts one of the backup's rows of a shard of volumes, and adds it to `batch`.
    ///
    /// # Errors
    /// [`RestoreError::Rows`]
    pub fn volumes_row(&self, key: &Bytes, value: &Bytes, batch: &mut Batch) -> Result<(), RestoreError> {
        match key.first() {
            None => return Err(RestoreError::Rows("a row without a key".into())),
            // Written at the end.
            Some(&(applied::APPLIED | members::MEMBERS | session::ENDED_FLOOR)) => {}
            // The uses since the backup are unknown, so no mount may resume.
            Some(&(absence::ABSENCE | absence::USES | taking::SLOT | taking::CONDUCT)) => {}
            Some(&(held::MOUNT | held::REMOVED | held::REMOVAL)) => {}
            Some(&(overwrites::DECLARED | overwrites::UNTIMED)) => {}
            Some(&session::SESSION) => {
                let mut row: SessionRow = decode(key, value)?;
                if row.phase == Phase::Attached {
                    row.phase = Phase::Ending { reason: EndReason::Other(ENDED.into()) };
                }
                batch.put(key.clone(), row.encode());
            }
            Some(&volume::VOLUME) => batch.put(key.clone(), self.leap.volume_row(decode(key, value)?)?.encode()),
            Some(_) => batch.put(key.clone(), value.clone()),
        }
        Ok(())
    }

    /// Completes the table of a shard of volumes, which holds all converted rows. Without `list`, the files are not
    /// compared with their chunks.
    ///
    /// # Errors
    /// [`RestoreError`]. The table must be discarded.
    pub fn finish_volumes(
        &mut self,
        shard: ShardId,
        table: &dyn Table,
        list: Option<Lister<'_>>,
    ) -> Result<(), RestoreError> {
        let mut batch = self.own_rows(shard);
        batch.put(session::ended_floor(), EndedFloorRow { floor: self.sessions }.encode());
        table.commit(batch)?;
        let mut namespace = Namespace::open(shard, table, self.at[&shard], self.now)?;
        namespace.raise_level(self.level())?;
        namespace.make_roots(&self.decided.volumes, self.leap)?;
        namespace.follow(&self.decided.families)?;
        let Some(list) = list else { return Ok(()) };
        namespace.compare(&self.decided, list, &mut self.outcome)?;
        self.outcome.are_files_compared = true;
        Ok(())
    }

    /// A shard's applied position and membership rows.
    fn own_rows(&self, shard: ShardId) -> Batch {
        let at = self.at[&shard];
        let before = self.applied[&shard];
        let mut batch = Batch::new();
        batch.put(applied::key(), AppliedRow { index: at.index, term: at.term, stamp: before.stamp }.encode());
        batch.put(members::key(), servers::members(&self.servers, shard).encode());
        batch
    }

    /// Builds the rows of shard 0.
    fn cluster(
        &mut self,
        survey: &Survey,
        machine: Cluster,
        newest: Option<&ClusterMap>,
        plan: &Plan,
    ) -> Result<(), RestoreError> {
        let version = MapVersion(self.at[&ShardId::CLUSTER].index.0);
        let mut batch = self.own_rows(ShardId::CLUSTER);
        let written = [
            applied::APPLIED,
            members::MEMBERS,
            rows::SETTINGS,
            rows::NODE,
            rows::GROUP,
            rows::LIVE,
            rows::VOLUME,
            rows::SERVER,
            rows::POOL_NAMES,
            crate::tables::hosts::ROSTER,
            deleted::DELETED,
            snapshot::TREE,
            snapshot::SNAPSHOT,
            schedule::STANDBY,
            loss::BREAKS,
            loss::UNMARKED,
            // Left out: the move may have ended since, so the copy may have data that its volume lacks. Both stay.
            crate::tables::moves::MOVE,
            // Left out: the views that these rows belong to are replaced.
            rows::LAST_WRITABLE,
            // Left out: storage may hold chunks that the backup does not know, so each volume needs a new baseline.
            crate::tables::ceiling::CEILING,
            // Left out: a new history begins, which takes the disks as they are.
            timeline::TIMELINE,
            timeline::TERM,
            timeline::JOURNAL,
        ];
        for pair in survey.cluster.range(KeyRange::all()) {
            let (key, value) = pair?;
            if !key.first().is_some_and(|table| written.contains(table)) {
                batch.put(key, value);
            }
        }
        self.rights(&machine, plan, &mut batch)?;
        self.keep_unmarked(&machine, newest);
        let mut settings = machine.settings;
        settings.version = version;
        settings.session_newest = self.sessions;
        // The upgrade may have been finalized after the backup, and the disks then hold records of the higher level.
        let levels = plan.held.values().map(|held| held.map.feature_level).filter(|_| settings.groups > 0);
        settings.feature_level = levels.fold(settings.feature_level, u32::max);
        // A backup has rows and no log, so nothing is left to replay under an older level's rules.
        if settings.groups > 0 && settings.feature_level < Level::LOWEST.0 {
            settings.feature_level = Level::LOWEST.0;
            self.outcome.raised_to = Some(Level::LOWEST);
        }
        // An earlier restore may have leapt as far. Repositories know its volumes by their ids, and the storage nodes
        // know the family of each volume that was backed up.
        let on_nodes = plan.families.families.values().flat_map(Family::members).map(|(id, _)| id);
        let serials = survey.volumes.keys().copied().chain(on_nodes).map(VolumeId::serial);
        let newest_volume = serials.fold(settings.volume_newest, VolumeId::max);
        settings.volume_newest = VolumeId(self.leap.volume(newest_volume.0).ok_or(RestoreError::Exhausted("volume"))?);
        self.settings = settings;
        self.decided.groups = settings.groups;
        self.decided.forked = machine.timeline.rollback().map(|rollback| rollback.forked);
        let nodes = nodes(&machine, newest, plan);
        for (id, row) in &nodes {
            batch.put(rows::node(*id), row.encode());
        }
        let known = Known {
            newest,
            holders: groups::holders(&plan.held),
            leap: self.leap,
            replicas: settings.replicas as usize,
        };
        let Sets { placed, dormant } = self.groups(survey, &machine, &nodes, &known, plan, &mut batch)?;
        // A pool that is newer than the backup takes its name from its disks, once the cluster runs.
        let mut names = machine.pool_names.clone();
        names.0.retain(|pool, _| placed.iter().any(|set| set.pool() == *pool));
        if !names.0.is_empty() {
            batch.put(rows::pool_names(), names.encode());
        }
        if !self.outcome.unknown.is_empty() && !plan.accept_unknown {
            return Err(RestoreError::Unknown(self.outcome.unknown.clone()));
        }
        self.volumes(survey, &machine, plan, &dormant, &mut batch);
        self.standbys(&machine, &mut batch);
        servers::write(&machine, plan, &mut batch);
        self.cluster = batch;
        Ok(())
    }

    /// Builds the rows of hosts, credentials and keys.
    fn rights(&mut self, machine: &Cluster, plan: &Plan, batch: &mut Batch) -> Result<(), RestoreError> {
        let since = revocations::since(machine, plan);
        self.outcome.are_revocations_unknown = plan.revocations.version == MapVersion(0);
        if let Some(since) = since {
            revocations::write_credentials(machine, since, &mut self.outcome, batch);
        }
        let hosts = hosts::restored(machine, plan, since, &mut self.outcome);
        hosts::write(machine, &hosts, self.at[&ShardId::CLUSTER].index, batch);
        revocations::write_keys(machine, plan, &hosts, batch)
    }

    /// The metadata may have been lost while it marked given-up data, or compared groups after an earlier restore.
    fn keep_unmarked(&mut self, machine: &Cluster, newest: Option<&ClusterMap>) {
        for shard in machine.shards_in_use() {
            self.given_up.extend(machine.unmarked.given_up(shard).map(|(group, epoch)| ((shard, group), epoch)));
            self.outcome.uncompared.extend(machine.unmarked.uncompared(shard));
        }
        for &(shard, group) in newest.iter().flat_map(|map| &map.unmarked) {
            match newest.and_then(|map| map.view(group)).filter(|_| self.history.later_loss(group.set()).is_some()) {
                Some(view) => _ = self.given_up.insert((shard, group), view.epoch),
                None => _ = self.outcome.uncompared.insert(group),
            }
        }
    }

    /// Stops the standbys. One may have been promoted and written since the backup, so only the operator may let it
    /// follow again.
    fn standbys(&self, machine: &Cluster, batch: &mut Batch) {
        let number = self.settings.version.0;
        for volume in &self.decided.volumes {
            let Some(standby) = machine.schedules.standbys().get(&volume.id) else { continue };
            let mut stopped = Standby { number, attempt: 0, is_applying: false, is_stopped: true, ..standby.clone() };
            if self.history.later_loss(SetId::of(volume.family())).is_some() {
                stopped.point = stopped.point.map(Point::after_data_loss);
            }
            batch.put(schedule::standby(volume.id), stopped.encode());
        }
    }

    /// Builds the rows of the backup's groups, and of those that only the newest map or a volume of shard 1 knows.
    fn groups(
        &mut self,
        survey: &Survey,
        machine: &Cluster,
        nodes: &BTreeMap<NodeId, NodeRow>,
        known: &Known<'_>,
        plan: &Plan,
        batch: &mut Batch,
    ) -> Result<Sets, RestoreError> {
        let mut sets = Sets::default();
        let mut all: BTreeSet<GroupId> = machine.groups.iter().map(|(group, _)| group).collect();
        all.extend(known.newest.into_iter().flat_map(ClusterMap::groups).map(|(group, _)| group));
        let families = survey.volumes.values().map(VolumeRecord::family).chain(survey.families.keys().copied());
        let ranges: BTreeSet<GroupRange> = families.map(|family| machine.range_of(family)).collect();
        all.extend(ranges.into_iter().flat_map(GroupRange::ids));
        let present = nodes.values().filter(|row| row.place != StoragePlace::Gone);
        let disks: Vec<MemberId> = present.filter_map(|row| crate::cluster::members(&row.record).next()).collect();
        self.outcome.groups = all.len();
        let seen: BTreeSet<_> = known.holders.values().flatten().map(|(member, _)| home(*member)).collect();
        let is_heard = |node: NodeId| plan.held.contains_key(&node) || seen.iter().any(|place| place.0 == node);
        let silent = disks.iter().filter(|disk| !is_heard(disk.node)).count();
        for group in all {
            let row = machine.groups.get(group).map(|row| (row.clone(), true)).or_else(|| known.added(group, &disks));
            let (row, is_known) = row.ok_or_else(|| RestoreError::Rows("no storage node has a disk".into()))?;
            let mut regrouped = known.regroup(group, &row).ok_or(RestoreError::Exhausted("epoch"))?;
            regrouped.row.changed = MapVersion(self.at[&ShardId::CLUSTER].index.0);
            batch.put(rows::group(group), regrouped.row.encode());
            let kind = if regrouped.row.view.is_dormant() { &mut sets.dormant } else { &mut sets.placed };
            kind.insert(group.set());
            let sources = known.sources(group, &regrouped.row.view);
            let has_answered = regrouped.row.view.in_sync.iter().all(|member| plan.held.contains_key(&member.node));
            let unseen = regrouped.row.view.in_sync.iter().filter(|member| !seen.contains(&home(**member))).count();
            let min_in_sync = group.set().min_in_sync().unwrap_or(self.settings.min_in_sync) as usize;
            let is_minority = groups::may_have_gone_on(unseen, min_in_sync, silent, disks.len());
            if !sources.is_empty() && !is_minority {
                self.decided.sources.insert(group, sources);
            } else if has_answered && sources.is_empty() && self.history.later_loss(group.set()).is_some() {
                self.decided.emptied.insert(group);
            } else if regrouped.row.view.is_dormant() {
                self.outcome.uncompared.remove(&group);
            } else if unseen > 0 {
                self.outcome.uncompared.insert(group);
            }
            self.outcome.compared.extend((regrouped.compared || !is_known).then_some(group));
            self.outcome.unknown.extend((regrouped.unknown || !is_known).then_some(group));
        }
        Ok(sets)
    }

    /// Builds shard 0's rows of volumes, families and snapshots.
    fn volumes(
        &mut self,
        survey: &Survey,
        machine: &Cluster,
        plan: &Plan,
        dormant: &BTreeSet<SetId>,
        batch: &mut Batch,
    ) {
        let mut entries = volumes(machine, survey);
        let mut kept = machine.deleted.rows().clone();
        // Shard 0 lags shard 1 in a backup that no leader confirmed.
        let mut lost: Vec<VolumeId> = kept.keys().copied().filter(|id| survey.purged.contains(id)).collect();
        let deleted = kept.values().map(|row| &row.entry).filter(|row| !survey.purged.contains(&row.record.id));
        let with_data = entries.values().filter(|row| !row.deleting).chain(deleted);
        let with_data = with_data.map(|row| (row.record.id, row.record.family())).collect();
        let version = MapVersion(self.at[&ShardId::CLUSTER].index.0);
        let leap = self.leap.layers();
        let since = families::Since { on_nodes: &plan.families, dormant };
        let rebuilt = families::rebuild(machine, since, survey.families.clone(), &with_data, version, leap, batch);
        let name = |id: &VolumeId| Some(entries.get(id).or_else(|| Some(&kept.get(id)?.entry))?.record.name.clone());
        self.outcome.gone = rebuilt.lost.iter().filter_map(name).chain(rebuilt.snapshots_gone).collect();
        self.outcome.rolled_back = rebuilt.rolled_back.iter().filter_map(name).collect();
        self.outcome.volumes_with_losses.extend(&rebuilt.rolled_back);
        self.outcome.are_snapshots_unverified =
            plan.families.version == MapVersion(0) && !machine.families.snapshots().is_empty();
        lost.extend(rebuilt.lost);
        for id in lost {
            let entry = kept.remove(&id).map(|row| row.entry).or_else(|| entries.remove(&id));
            entries.extend(entry.map(|entry| (id, VolumeEntryRow { deleting: true, ..entry })));
        }
        let with_data = entries.values().filter(|row| !row.deleting).chain(kept.values().map(|row| &row.entry));
        self.decided.volumes = with_data.map(|row| row.record.clone()).collect();
        self.decided.purged = entries.values().filter(|row| row.deleting).map(|row| row.record.id).collect();
        self.decided.families = rebuilt.families;
        self.entries = entries;
        // The retention starts again, because the volume may have been undeleted and used after the backup.
        let since_ms = machine.deleted.retention().clock_ms;
        self.outcome.deleted = kept.len() as u64;
        self.deleted = kept.into_iter().map(|(id, row)| (id, DeletedRow { since_ms, ..row })).collect();
    }
}

/// The sets of groups after the restore.
#[derive(Default)]
struct Sets {
    placed: BTreeSet<SetId>,
    dormant: BTreeSet<SetId>,
}

/// The storage nodes according to the newest map: adds those that joined after the backup, and marks removed ones.
fn nodes(machine: &Cluster, newest: Option<&ClusterMap>, plan: &Plan) -> BTreeMap<NodeId, NodeRow> {
    let mut nodes = machine.nodes.clone();
    for (id, record) in newest.iter().flat_map(|map| &map.nodes) {
        let place = nodes.get(id).map_or(StoragePlace::In, |row| row.place);
        nodes.insert(*id, NodeRow { record: record.clone(), place });
    }
    for (id, row) in &mut nodes {
        if newest.is_some_and(|map| !map.nodes.contains_key(id)) {
            row.place = StoragePlace::Gone;
        }
        // The first leader would take a node at another address for a copy.
        if let Some(host) = plan.hosts.get(&id.0) {
            row.record.address.clone_from(&host.storage_address);
        }
    }
    // A node that came and went after the backup still has its certificate.
    for &id in &plan.revocations.nodes_gone {
        let record = NodeRecord { id, address: String::new(), labels: Vec::new(), disks: Vec::new(), alive: false };
        nodes.entry(id).or_insert(NodeRow { record, place: StoragePlace::Gone });
    }
    nodes
}

/// The volumes, including those that only shard 1 has rows of. Shard 0 issues ids in order. If such a volume's id is at
/// most shard 0's newest, it was deleted during the backup, and its rows have yet to be removed. A higher id is a live
/// volume that shard 0 had not applied yet: in a backup that no leader confirmed, shard 0 may lag shard 1.
fn volumes(machine: &Cluster, survey: &Survey) -> BTreeMap<VolumeId, VolumeEntryRow> {
    let mut entries: BTreeMap<_, _> = machine.volumes.values().map(|row| (row.record.id, row.clone())).collect();
    for (id, record) in survey.volumes.iter().filter(|(id, _)| !machine.deleted.rows().contains_key(id)) {
        let deleting = id.serial() <= machine.settings.volume_newest;
        entries.entry(*id).or_insert_with(|| VolumeEntryRow {
            record: record.clone(),
            deleting,
            labels_version: 0,
            labels: Default::default(),
        });
    }
    entries
}

fn session_of(key: &[u8]) -> Result<SessionId, RestoreError> {
    if key.len() != 9 {
        return Err(RestoreError::Rows(format!("{} is not a session id", key.escape_ascii())));
    }
    Ok(SessionId(number_at(key, 0)))
}

fn decode<R: Row>(key: &[u8], value: &[u8]) -> Result<R, RestoreError> {
    R::decode(value).map_err(|error| RestoreError::Rows(format!("row {}: {error}", key.escape_ascii())))
}
