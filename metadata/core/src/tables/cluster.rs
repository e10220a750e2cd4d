//! Shard 0's rows: settings, nodes, groups, live sessions, volumes.

use super::{Key, Row};
use holdfast_types::{
    DiskId, Epoch, GroupId, MapVersion, MemberId, NodeId, PoolId, ServerId, SessionId, Term, Timestamp, VolumeId,
};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::map::{NodeRecord, SessionGrant, View};
use holdfast_wire::metadata::ClientRecord;
use holdfast_wire::volume::{Labels, VolumeRecord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Cluster-wide settings, in one row.
pub(crate) const SETTINGS: u8 = 0x20;
/// Storage nodes.
pub(crate) const NODE: u8 = 0x21;
/// Groups.
pub(crate) const GROUP: u8 = 0x22;
/// Live sessions.
pub(crate) const LIVE: u8 = 0x23;
/// Volumes.
pub(crate) const VOLUME: u8 = 0x24;
/// Metadata servers.
pub(crate) const SERVER: u8 = 0x25;
/// Last writable views. Feature level 2.
pub(crate) const LAST_WRITABLE: u8 = 0x26;
/// The names of pools, in one row. Feature level 3.
pub(crate) const POOL_NAMES: u8 = 0x2f;

/// Cluster-wide settings and counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingsRow {
    pub(crate) version: MapVersion,
    pub(crate) feature_level: u32,
    pub(crate) replicas: u32,
    pub(crate) min_in_sync: u32,
    /// The number of groups that the cluster was formed with; 0 until then.
    pub(crate) groups: u32,
    /// The highest session id issued.
    pub(crate) session_newest: SessionId,
    /// The highest serial number of a volume id.
    pub(crate) volume_newest: VolumeId,
    /// The newest known term of shard 1's leader, which purges and trims chunks.
    pub(crate) service_term: Term,
}

impl Row for SettingsRow {}

/// The names of the pools that have groups. The default pool needs none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolNamesRow(pub(crate) BTreeMap<PoolId, String>);

impl Row for PoolNamesRow {}

/// A storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRow {
    pub(crate) record: NodeRecord,
    /// The node's placement state. A removed node keeps its row, so that its id is never reused.
    pub(crate) place: StoragePlace,
}

impl Row for NodeRow {}

/// A group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupRow {
    pub(crate) view: View,
    /// The map version at which the view last changed.
    pub(crate) changed: MapVersion,
    /// The disks that the group is placed on. A returning home rejoins the view. The first is the preferred primary.
    pub(crate) homes: Vec<(NodeId, DiskId)>,
    /// Former homes, whose replicas count until every home is in sync.
    pub(crate) leaving: Vec<(NodeId, DiskId)>,
}

impl GroupRow {
    /// A new group, at home on the disks of its first view.
    pub(crate) fn new(view: View, changed: MapVersion) -> Self {
        // The primary's disk comes first, which makes it the preferred primary.
        let others = view.in_sync.iter().filter(|member| **member != view.primary);
        let homes = std::iter::once(&view.primary).chain(others).map(|member| (member.node, member.disk)).collect();
        Self { view, changed, homes, leaving: Vec::new() }
    }

    /// A group on no disk.
    pub(crate) fn dormant(epoch: Epoch, changed: MapVersion) -> Self {
        Self { view: View::dormant(epoch), changed, homes: Vec::new(), leaving: Vec::new() }
    }

    /// The disks whose replicas must be kept.
    pub(crate) fn kept(&self) -> Vec<(NodeId, DiskId)> {
        self.homes.iter().chain(&self.leaving).copied().collect()
    }
}

impl Row for GroupRow {}

/// A group's last view with enough in-sync members to accept writes. Exists only while the group has too few.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct LastWritableRow {
    pub(crate) epoch: Epoch,
    /// The in-sync members, each of which held every acknowledged write. If the group has since restarted from a disk,
    /// that disk is listed with its incarnation at the restart.
    pub(crate) members: Vec<MemberId>,
}

impl Row for LastWritableRow {}

/// A live session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LiveRow {
    pub(crate) grant: SessionGrant,
    pub(crate) client: ClientRecord,
    /// Chosen by the client, so that a retry of its request finds this session.
    pub(crate) nonce: u128,
    pub(crate) opened: MapVersion,
    /// When it was opened.
    pub(crate) since: Timestamp,
}

impl Row for LiveRow {}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeEntryRow {
    pub(crate) record: VolumeRecord,
    /// Whether the volume's contents are being removed. Its name is already free.
    pub(crate) deleting: bool,
    /// The number of label changes.
    pub(crate) labels_version: u64,
    /// Labels set by the tool that manages the volume.
    pub(crate) labels: Labels,
}

impl Row for VolumeEntryRow {}

/// A metadata server. The row is permanent, so that its id is never reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerRow {
    /// `HOST:PORT` of its control transport.
    pub(crate) address: String,
    /// The incarnation of its log, drawn when the log was created. 0 until first contact.
    pub(crate) incarnation: u64,
    pub(crate) place: ServerPlace,
}

impl Row for ServerRow {}

/// Key of the settings.
pub(crate) fn settings() -> Vec<u8> {
    vec![SETTINGS]
}

/// Key of the names of pools.
pub(crate) fn pool_names() -> Vec<u8> {
    vec![POOL_NAMES]
}

/// Key of a node.
pub(crate) fn node(node: NodeId) -> Vec<u8> {
    Key::of(NODE).number(node.0).done()
}

/// Key of a group.
pub(crate) fn group(group: GroupId) -> Vec<u8> {
    Key::of(GROUP).number(u64::from(group.0)).done()
}

/// Key of a group's last writable view.
pub(crate) fn last_writable(group: GroupId) -> Vec<u8> {
    Key::of(LAST_WRITABLE).number(u64::from(group.0)).done()
}

/// Key of a session.
pub(crate) fn live(session: SessionId) -> Vec<u8> {
    Key::of(LIVE).number(session.0).done()
}

/// Key of a volume.
pub(crate) fn volume(volume: VolumeId) -> Vec<u8> {
    Key::of(VOLUME).number(volume.0).done()
}

/// Key of a metadata server.
pub(crate) fn server(server: ServerId) -> Vec<u8> {
    Key::of(SERVER).number(server.0).done()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::Incarnation;

    #[test]
    fn round_trip() {
        let member = MemberId { node: NodeId(1), disk: DiskId(0), incarnation: Incarnation(4) };
        let view = View { epoch: Epoch(1), primary: member, in_sync: vec![member], syncing: vec![] };
        super::super::assert_round_trip(GroupRow {
            view,
            changed: MapVersion(5),
            homes: vec![(NodeId(1), DiskId(0))],
            leaving: vec![(NodeId(2), DiskId(0))],
        });
        super::super::assert_round_trip(SettingsRow { groups: 8, ..SettingsRow::default() });
        let record = NodeRecord { id: NodeId(1), address: "a:1".into(), labels: vec![], disks: vec![], alive: true };
        super::super::assert_round_trip(NodeRow {
            record,
            place: StoragePlace::Leaving { successor: Some(NodeId(4)) },
        });
        let grant = SessionGrant { volume: VolumeId(1), read_only: false };
        let client = ClientRecord::default();
        super::super::assert_round_trip(LiveRow {
            grant,
            client,
            nonce: 7,
            opened: MapVersion(2),
            since: Timestamp::default(),
        });
        let record = super::super::volume::example_record();
        let labels = [("owner".to_owned(), "csi".to_owned())].into();
        super::super::assert_round_trip(VolumeEntryRow { record, deleting: false, labels_version: 3, labels });
        let place = ServerPlace::Joining { replaces: Some(ServerId(1)) };
        super::super::assert_round_trip(ServerRow { address: "a:1".into(), incarnation: 9, place });
    }
}
