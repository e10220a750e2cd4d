//! Shard 0's state machine: nodes, views, the cluster map, session ids and volumes.
//!
//! The state is small (one row per group, session and volume), so all of it is also held in memory.
//!
//! Invariants:
//! * The map's version is the index of the command that last changed it, and rises with every change.
//! * A session id is issued once. An issued id that is not live has ended permanently.
//! * Every view is valid (`views::is_valid`), and follows from its predecessor by steps that `views` allows.
//!
//! Each folder has one subject. `apply` routes committed commands to them, and `lead` the leader's requests and ticks.

mod apply;
pub(crate) mod attempts;
mod ceilings;
pub(crate) mod context;
pub(crate) mod credentials;
pub(crate) mod deleted;
pub(crate) mod encryption;
pub(crate) mod events;
mod fences;
pub(crate) mod groups;
pub(crate) mod hosts;
pub(crate) mod lead;
mod level;
mod liveness;
pub(crate) mod map;
pub(crate) mod moves;
pub(crate) mod nodes;
mod parameters;
pub(crate) mod placement;
pub(crate) mod schedules;
pub(crate) mod servers;
pub(crate) mod snapshots;
pub(crate) mod timeline;
mod volumes;

use crate::command::{NodeChange, ViewChange, ViewStep, home};
use crate::error::{Applied, Fail, ensure};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::session_table::{InVolume, SessionTable};
use crate::tables::cluster::{self as rows, GroupRow, LastWritableRow, LiveRow, NodeRow, ServerRow, SettingsRow};
use crate::tables::level::ensure_known;
use crate::tables::session::superseding;
use crate::tables::snapshot::SnapshotRow;
use crate::txn::Txn;
use crate::visits::Visits;
use ceilings::ceiling_table;
use credentials::Credentials;
use deleted::DeletedVolumes;
use events::EventList;
use groups::Groups;
use groups::views;
use holdfast_types::{
    GroupId, GroupRange, InjectedBug, MapVersion, MemberId, NodeId, ServerId, SessionId, SetId, ShardId, VolumeId,
};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::level::Level;
use holdfast_wire::map::{NodeRecord, SessionGrant, View};
use holdfast_wire::metadata::{MetadataError, Response};
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::snapshot::Snapshot;
use holdfast_wire::volume::{Labels, VolumeRecord};
use hosts::{host_table, key_table};
use map::deltas::{Change, Deltas};
use moves::move_table;
use parameters::{NewSession, NewVolume};
use schedules::Schedules;
use servers::shard_table::Shards;
use snapshots::families::Families;
use std::collections::BTreeMap;
use timeline::timeline_table::Timeline;
use volumes::loss_table;
use volumes::volume_table::VolumeTable;

/// Shard 0's state machine.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) settings: SettingsRow,
    pub(crate) nodes: BTreeMap<NodeId, NodeRow>,
    pub(crate) groups: Groups,
    pub(crate) live: SessionTable<LiveRow>,
    pub(crate) volumes: VolumeTable,
    pub(crate) deleted: DeletedVolumes,
    pub(crate) families: Families,
    pub(crate) servers: BTreeMap<ServerId, ServerRow>,
    pub(crate) events: EventList,
    pub(crate) credentials: Credentials,
    pub(crate) hosts: host_table::Hosts,
    pub(crate) keys: key_table::Keys,
    pub(crate) schedules: Schedules,
    pub(crate) moves: move_table::Moves,
    pub(crate) unmarked: loss_table::Unmarked,
    pub(crate) breaks: holdfast_wire::branches::Breaks,
    pub(crate) sealing: Option<crate::tables::sealing::SealingRow>,
    pub(crate) pool_names: rows::PoolNamesRow,
    pub(crate) timeline: Timeline,
    ceilings: ceiling_table::Ceilings,
    last_writable: BTreeMap<GroupId, LastWritableRow>,
    shards: Shards,
    deltas: Deltas,
    /// The entry that has last changed the revocations. It is not stored, because a loaded state has no deltas either.
    revocations_changed: MapVersion,
    node_visits: Visits,
}

impl InVolume for LiveRow {
    fn volume(&self) -> VolumeId {
        self.grant.volume
    }
}

impl Cluster {
    /// The sessions, volumes and groups that scans have visited since the state was loaded.
    pub(crate) fn visited(&self) -> u64 {
        let tables = [self.live.visited(), self.volumes.visited(), self.groups.visited(), self.families.visited()];
        tables.iter().sum::<u64>() + self.node_visits.count()
    }

    pub(crate) fn version(&self) -> MapVersion {
        self.settings.version
    }

    /// The volume with this name, or else the snapshot as a volume.
    pub(crate) fn mountable(&self, name: &str) -> Option<VolumeRecord> {
        let snapshot = || self.families.with_full_name(name).map(|snapshot| self.record_of(snapshot));
        self.volume_named(name).cloned().or_else(snapshot)
    }

    /// The snapshots of a volume that is in use, the pending ones too, oldest first.
    fn snapshots_of(&self, volume: VolumeId) -> impl Iterator<Item = &SnapshotRow> {
        let family = self.volume_or_deleted(volume).and_then(|record| self.families.get(record.family()));
        let all = family.into_iter().flat_map(|family| family.snapshots().keys());
        all.filter_map(|id| self.families.snapshots().get(id)).filter(move |row| row.snapshot.source == volume)
    }

    /// A snapshot as a volume.
    fn record_of(&self, snapshot: &Snapshot) -> VolumeRecord {
        let layer = self.families.get(snapshot.family).and_then(|family| family.layer(snapshot.id)).unwrap_or_default();
        let record = self.new_record(snapshot.id, &snapshot.full_name(), snapshot.limits, OpenPolicy::default());
        VolumeRecord { origin: Some((snapshot.family, layer)), groups: self.range_of(snapshot.family).groups, ..record }
    }

    /// The groups that the cluster was formed with.
    pub(crate) fn formed(&self) -> GroupRange {
        GroupRange { set: SetId::DEFAULT, groups: self.settings.groups }
    }

    /// Whether groups were added since the cluster was formed.
    pub(crate) fn has_grown(&self) -> bool {
        self.groups.len() > self.settings.groups as usize
    }

    /// The groups of a family's chunks.
    pub(crate) fn range_of(&self, family: VolumeId) -> GroupRange {
        GroupRange::of(family, self.settings.groups)
    }

    /// A set's target number of replicas.
    pub(crate) fn replicas(&self, set: SetId) -> u32 {
        set.replicas().unwrap_or(self.settings.replicas)
    }

    /// A group's writes wait if fewer members are in sync.
    fn min_in_sync(&self, group: GroupId) -> usize {
        group.set().min_in_sync().unwrap_or(self.settings.min_in_sync) as usize
    }

    /// Records a new map version, and the delta from the previous one.
    fn publish(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, change: Change) {
        let from = self.settings.version;
        self.settings.version = MapVersion(context.index.0);
        txn.put(rows::settings(), &self.settings);
        self.deltas.push(from, self.settings.version, change, self.settings.session_newest);
    }

    fn open_session(&mut self, txn: &mut Txn<'_>, context: &Context<'_>, new: NewSession<'_>) -> Applied<Response> {
        let NewSession { volume, read_only, .. } = new;
        let Some(record) = self.mountable(volume) else {
            // Components start in any order. Before the pool is formed no volume exists, so the caller must retry.
            return Err(Fail::Refused(if self.groups.is_empty() {
                MetadataError::Unavailable {
                    reason: "the pool is not formed yet: not all storage nodes have registered".into(),
                }
            } else {
                MetadataError::NoVolume { name: volume.into() }
            }));
        };
        if !read_only && self.families.listed(record.id).is_some() {
            let reason = holdfast_wire::snapshot::read_only_refusal(volume);
            return Err(Fail::Refused(MetadataError::Invalid { reason }));
        }
        self.open_session_on(txn, context, &record, new)
    }

    fn open_session_on(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        record: &VolumeRecord,
        new: NewSession<'_>,
    ) -> Applied<Response> {
        let NewSession { client, read_only, nonce, .. } = new;
        let opened =
            |session, row: &LiveRow| Response::SessionOpened { session, volume: record.clone(), map_min: row.opened };
        let same_volume = || self.live.of(record.id);
        if let Some((session, row)) = same_volume().find(|(_, row)| row.nonce == nonce) {
            return Ok(opened(session, row));
        }
        if let Some(by) = same_volume().filter_map(|(_, row)| superseding(&row.client, client)).max() {
            return Err(Fail::Refused(MetadataError::Superseded { by }));
        }
        let session = self.settings.session_newest.next();
        let grant = SessionGrant { volume: record.id, read_only };
        let map = MapVersion(context.index.0);
        let since = context.stamp;
        let row = LiveRow { grant, client: client.clone(), nonce, opened: map, since };
        txn.put(rows::live(session), &row);
        let response = opened(session, &row);
        self.live.insert(session, row);
        self.settings.session_newest = session;
        self.publish(txn, context, Change { opened: vec![(session, grant)], ..Change::default() });
        Ok(response)
    }

    /// Ends sessions, and their browsers.
    fn fence(&mut self, txn: &mut Txn<'_>, context: &mut Context<'_>, sessions: &[SessionId]) -> Response {
        let browsers = sessions.iter().flat_map(|session| self.browsers_of(*session));
        let mut ended: Vec<SessionId> = sessions.iter().copied().chain(browsers).collect();
        ended.retain(|session| self.live.remove(session).is_some());
        if !ended.is_empty() {
            context.counters.fences += ended.len() as u64;
            for session in &ended {
                txn.remove(rows::live(*session));
                self.credentials.owners.end(*session);
            }
            self.publish(txn, context, Change { ended, ..Change::default() });
        }
        Response::Done
    }

    fn update(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        nodes: &[NodeChange],
        views: &[ViewChange],
    ) -> Applied<Response> {
        let mut change = Change::default();
        for node in nodes {
            if let NodeChange::Gone { node } = node {
                self.bury(txn, *node, &mut change);
            } else if let Some(row) = self.change_node(node) {
                txn.put(rows::node(row.record.id), &row);
                change.nodes.push(row.record);
            }
        }
        let mut changes = views.to_vec();
        if context.bugs.has(InjectedBug::OtherIncarnationAccepted) {
            changes.extend(self.take_for_granted(&change.nodes));
        }
        for wanted in &changes {
            let Some(row) = self.groups.get(wanted.group) else { continue };
            if row.view.epoch != wanted.epoch {
                continue;
            }
            let mut steps = row.sound(&wanted.steps);
            if context.bugs.has(InjectedBug::SyncingLeads) {
                views::lead_by_syncing(&row.view, &mut steps);
            }
            let Some(view) = views::next_view(&row.view, &steps, &row.homes) else { continue };
            ensure!(views::is_valid(&view), "{}: {view:?} is not a valid view", wanted.group);
            let mut row = GroupRow { view: view.clone(), changed: MapVersion(context.index.0), ..row.clone() };
            self.note_last_writable(txn, wanted.group, &view, &steps);
            Self::settled(&mut row, wanted.group, &mut change);
            txn.put(rows::group(wanted.group), &row);
            self.groups.put(wanted.group, row);
            context.counters.view_changes += 1;
            change.views.push((wanted.group, view));
        }
        if !change.nodes.is_empty() || !change.nodes_removed.is_empty() || !change.views.is_empty() {
            self.publish(txn, context, change);
        }
        Ok(Response::Done)
    }

    /// Records a group's last writable view if its `next` view takes no writes, and drops the record if it does.
    fn note_last_writable(&mut self, txn: &mut Txn<'_>, group: GroupId, next: &View, steps: &[ViewStep]) {
        let before = &self.groups.get(group).expect("the group's view is being changed").view;
        let row =
            views::next_last_writable(self.last_writable.get(&group), before, next, steps, self.min_in_sync(group));
        if let Some(row) = row.filter(|_| Revision::GroupRecovery.holds_at(self.level())) {
            txn.put(rows::last_writable(group), &row);
            self.last_writable.insert(group, row);
        } else if self.last_writable.remove(&group).is_some() {
            txn.remove(rows::last_writable(group));
        }
    }

    /// Whether a storage node has seen a newer map or a later epoch than this state has issued.
    fn is_behind(&self, evidence: &NodeEvidence) -> bool {
        let mut held = evidence.disks.iter().flat_map(|disk| &disk.groups);
        evidence.map_seen > self.version()
            || held.any(|(group, last)| self.groups.get(*group).is_some_and(|row| last.epoch > row.view.epoch))
    }

    /// Applies a change and returns the node's new row, or `None` if it is unchanged. A removed node stays removed.
    fn change_node(&mut self, change: &NodeChange) -> Option<NodeRow> {
        let (id, record) = match change {
            NodeChange::Register { node, address, labels, disks } => {
                let address = address.clone();
                let labels = labels.clone();
                let disks = disks.clone();
                (*node, NodeRecord { id: *node, address, labels, disks, alive: true })
            }
            NodeChange::Heard { node } => (*node, NodeRecord { alive: true, ..self.nodes.get(node)?.record.clone() }),
            NodeChange::Silent { node } => (*node, NodeRecord { alive: false, ..self.nodes.get(node)?.record.clone() }),
            NodeChange::Gone { .. } => return None,
        };
        let known = self.nodes.get(&id);
        let place = known.map_or(StoragePlace::In, |known| known.place);
        if place == StoragePlace::Gone || known.is_some_and(|known| known.record == record) {
            return None;
        }
        let row = NodeRow { record, place };
        self.nodes.insert(id, row.clone());
        Some(row)
    }

    /// Injected bug: a disk with a new incarnation keeps its old membership.
    fn take_for_granted(&self, nodes: &[NodeRecord]) -> Vec<ViewChange> {
        let incarnations: Vec<MemberId> = nodes.iter().flat_map(members).collect();
        let mut changes = Vec::new();
        for (group, row) in self.groups.iter() {
            let now =
                |old: &MemberId| incarnations.iter().find(|new| home(**new) == home(*old)).copied().unwrap_or(*old);
            let kept: Vec<MemberId> = row.view.in_sync.iter().map(now).collect();
            if kept != row.view.in_sync {
                let members = kept.into_iter().collect();
                let mut steps: Vec<ViewStep> = vec![ViewStep::Reform { members }];
                let same = row.view.in_sync.iter().filter(|old| now(old) == **old);
                for old in same {
                    steps.push(ViewStep::Add { member: *old });
                    steps.push(ViewStep::Promote { member: *old });
                }
                changes.push(ViewChange { group, epoch: row.view.epoch, steps });
            }
        }
        changes
    }

    fn form(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        replicas: u32,
        feature_level: u32,
        views: &[View],
        volume: &str,
    ) -> Applied<Response> {
        if self.settings.groups > 0 {
            return Ok(Response::Done);
        }
        ensure!(views.len().is_power_of_two() && views.iter().all(views::is_valid), "the initial views are invalid");
        ensure_known(Level(feature_level))?;
        self.settings.replicas = replicas;
        self.settings.min_in_sync = holdfast_types::sets::majority(replicas);
        // A cluster with hosts has its level already.
        self.settings.feature_level = feature_level.max(self.settings.feature_level);
        self.settings.groups = views.len() as u32;
        let changed = MapVersion(context.index.0);
        for (group, view) in self.formed().ids().zip(views) {
            let row = GroupRow::new(view.clone(), changed);
            txn.put(rows::group(group), &row);
            self.groups.put(group, row);
        }
        self.publish(txn, context, Change::default());
        // Fields that no delta carries have changed.
        self.deltas.forget();
        if self.volume_named(volume).is_none() {
            let labels = &Labels::new();
            let new = NewVolume { name: volume, limits: Default::default(), open: OpenPolicy::default(), labels };
            self.create_volume(txn, new, self.formed(), ShardId::VOLUMES)?;
        }
        Ok(Response::Done)
    }
}

/// A node's disks as members.
pub(crate) fn members(node: &NodeRecord) -> impl Iterator<Item = MemberId> + '_ {
    node.disks.iter().map(|disk| MemberId { node: node.id, disk: disk.id, incarnation: disk.incarnation })
}
