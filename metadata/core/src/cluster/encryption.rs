//! Whether the cluster is encrypted, and what the leaders then keep from plain directories.
//!
//! A cluster is encrypted while any of its servers asks for that. Shard 0 records it together with a key pair, so the fact
//! outlasts a server that restarts without its key, and reaches the mounts in the map.
//!
//! Invariants of an encrypted cluster:
//! * A plain disk that holds nothing gets no group. The disks that the pool was formed with, and those with data, go on
//!   serving, because a cluster is converted one server at a time.
//! * A joining metadata server gets no entry and no snapshot until it reports an encrypted directory.
//! * The key pair changes with the signing key, so that a departed voter cannot open later quarantines. No pair is
//!   forgotten.

use super::Cluster;
use super::context::ClusterContext;
use super::map::deltas::Change;
use crate::api::Effect;
use crate::command::{ClusterCommand, home};
use crate::error::Applied;
use crate::machine::Context;
use crate::tables::sealing::{self, Sealing, SealingRow};
use crate::txn::{Txn, decode};
use holdfast_store::View;
use holdfast_types::{DiskId, MemberId, ServerId};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::authority::Holder;
use holdfast_wire::encryption::{BlankPlainDisks, Directories, Protection};
use holdfast_wire::evidence::NodeEvidence;
use holdfast_wire::level::Feature;
use holdfast_wire::map::ENCRYPTED_LABEL;
use holdfast_wire::metadata::{DiskState, Heartbeat, Response};
use holdfast_wire::peer::PeerMessage;
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

/// Reads the row. A cluster that has never been encrypted has none.
pub(super) fn load(view: &dyn View) -> Applied<Option<SealingRow>> {
    let key = sealing::key();
    view.get(&key)?.map(|value| decode(&key, &value)).transpose()
}

/// Applies [`ClusterCommand::RecordEncryption`].
pub(super) fn record(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, wanted: &Sealing) -> Response {
    let former = cluster.sealing.iter().flat_map(SealingRow::pairs).filter(|pair| **pair != wanted.pair);
    let row = SealingRow { current: wanted.clone(), former: former.cloned().collect() };
    txn.put(sealing::key(), &row);
    cluster.sealing = Some(row);
    cluster.publish(txn, context, Change::default());
    // No delta carries the key.
    cluster.deltas.forget();
    Response::Done
}

/// The command that brings the record up to date, if it needs one.
pub(super) fn due(cx: &ClusterContext<'_>) -> Option<ClusterCommand> {
    let cluster = &cx.replica.machine;
    if !cluster.level().has(Feature::SealingKeys) {
        return None;
    }
    let is_encrypted = is_encrypted(cluster, cx.directories);
    let authority = cluster.keys.authorities.keys.last().copied();
    let recorded = cluster.sealing.as_ref().map(|row| &row.current);
    let wanted = match recorded {
        None if !is_encrypted => return None,
        Some(current) if !is_encrypted || current.authority == authority => Sealing { is_encrypted, ..current.clone() },
        _ => {
            let is_used = |pair| cluster.sealing.iter().flat_map(SealingRow::pairs).any(|used| used == pair);
            let pair = cx.config.sealing.iter().find(|pair| !is_used(*pair))?.clone();
            Sealing { pair, authority, is_encrypted }
        }
    };
    (recorded != Some(&wanted)).then_some(ClusterCommand::RecordEncryption(wanted))
}

fn is_recorded(cluster: &Cluster) -> bool {
    cluster.sealing.as_ref().is_some_and(|row| row.current.is_encrypted)
}

/// Whether any server asks for encryption. The record stands for those that have not reported to this server.
pub(super) fn is_encrypted(cluster: &Cluster, reports: &[Directories]) -> bool {
    let is_member = |server: Holder| match server {
        Holder::Metadata(id) => cluster.place(id).is_some_and(|place| place != ServerPlace::Gone),
        Holder::Storage(id) => cluster.nodes.get(&id).is_some_and(|row| row.place != StoragePlace::Gone),
        Holder::Client(_) | Holder::Admin(_) => false,
    };
    let is_unheard = |server: Holder| is_member(server) && reports.iter().all(|report| report.server != server);
    let metadata = cluster.servers.keys().map(|id| Holder::Metadata(*id));
    let mut servers = metadata.chain(cluster.nodes.keys().map(|id| Holder::Storage(*id)));
    reports.iter().any(|report| report.is_encrypting() && is_member(report.server))
        || cluster.present().any(|(_, row)| row.record.label(ENCRYPTED_LABEL).is_some())
        || (is_recorded(cluster) && servers.any(is_unheard))
}

/// Marks the disks of a heartbeat that must get no group as failed, and returns them.
pub(super) fn refuse_disks(
    cx: &ClusterContext<'_>,
    heartbeat: &mut Heartbeat,
    evidence: Option<&NodeEvidence>,
    BlankPlainDisks(blank): &BlankPlainDisks,
) -> Vec<DiskId> {
    let cluster = &cx.replica.machine;
    let node = heartbeat.node;
    let is_member = |disk: &DiskState| {
        let lineage = evidence.and_then(|evidence| evidence.disk(disk.id));
        let is_own = |member: MemberId| {
            home(member) == (node, disk.id)
                && (member.incarnation == disk.incarnation
                    || lineage.is_some_and(|lineage| lineage.record(member.incarnation).is_some()))
        };
        cluster.groups.of(node).any(|(_, row)| row.view.members().any(is_own))
    };
    if blank.is_empty() || cluster.groups.is_empty() || !is_encrypted(cluster, cx.directories) {
        return Vec::new();
    }
    let mut refused = Vec::new();
    for disk in heartbeat.disks.iter_mut().filter(|disk| blank.contains(&disk.id) && !is_member(disk)) {
        disk.failed = true;
        refused.push(disk.id);
    }
    refused
}

/// Drops the entries and snapshots for joining servers that would store them in plain. Raft's heartbeats still reach such
/// a server, which reports its directory once it knows a leader. Raft then sends the rest again.
pub(crate) fn withhold_from_plain_servers(cluster: &Cluster, reports: &[Directories], out: &mut Vec<Effect>) {
    let is_protected = |server: ServerId| {
        let own = reports.iter().filter(|report| report.server == Holder::Metadata(server));
        own.flat_map(|report| &report.directories).any(|directory| match directory.protection {
            Protection::Fscrypt | Protection::DmCrypt | Protection::Declared => true,
            Protection::Plain | Protection::Unknown => false,
        })
    };
    let is_refused = |server: ServerId| {
        matches!(cluster.place(server), Some(ServerPlace::Joining { .. }))
            && !is_protected(server)
            && is_encrypted(cluster, reports)
    };
    out.retain(|effect| !matches!(effect, Effect::Send { to, message } if is_refused(*to) && carries_rows(message)));
}

fn carries_rows(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Snapshot(_) => true,
        PeerMessage::Raft { bytes, .. } => Message::parse_from_bytes(bytes)
            .is_ok_and(|message| matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgSnapshot)),
        _ => false,
    }
}
