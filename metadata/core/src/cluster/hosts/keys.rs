//! Records the public keys that the cluster certifies, and says which of them a retired authority may vouch for.
//!
//! Only a cluster with hosts records the holders' keys, because only the departure of a host retires an authority.
//!
//! Invariants:
//! * A key that the cluster did not certify is recorded only for a holder that has none, or after a restore.
//! * `admin-1` is never recorded: each voter may have had a key of it, and makes itself another when it needs one.

use crate::authority::{KeyFacts, Recording};
use crate::cluster::Cluster;
use crate::cluster::map::deltas::Change;
use crate::cluster::servers::is_gone;
use crate::machine::Context;
use crate::tables::keys::{self as rows, HolderRow};
use crate::txn::Txn;
use holdfast_types::{NodeId, ServerId, Term};
use holdfast_wire::authority::Holder;
use holdfast_wire::credential::{CredentialId, CredentialState};
use holdfast_wire::hosts::{Amendment, Host, Stage};
use holdfast_wire::level::Feature;
use holdfast_wire::retirement::KeyRecord;
use holdfast_wire::scheduler;
use std::collections::BTreeSet;

/// Whether shard 0 lacks a record, and would take it.
pub(crate) fn recording(cluster: &Cluster, record: KeyRecord) -> Recording {
    let keys = &cluster.keys;
    let is_recorded = |holder| cluster.hosts.version().0 > 0 && is_listed(cluster, holder);
    let is_lacking = match record {
        _ if !cluster.level().has(Feature::RetiredKeys) => false,
        KeyRecord::Authority(key) => !keys.authorities.keys.contains(&key),
        KeyRecord::Certified { holder, key, .. } => is_recorded(holder) && !keys.has(holder, key),
        KeyRecord::Seen { holder, key } => {
            is_recorded(holder)
                && !keys.has(holder, key)
                && keys.holders.get(&holder).is_none_or(|row| row.is_incomplete)
        }
    };
    match record.holder() {
        _ if !is_lacking => Recording::Done,
        Some(Holder::Storage(node)) if is_shut_out(cluster, node) => Recording::Refused,
        Some(_) | None => Recording::Wanted,
    }
}

pub(super) fn apply(cluster: &mut Cluster, txn: &mut Txn<'_>, context: &Context<'_>, record: KeyRecord) {
    if recording(cluster, record) != Recording::Wanted {
        return;
    }
    let (holder, key, generation) = match record {
        KeyRecord::Authority(key) => {
            cluster.keys.authorities.keys.push(key);
            txn.put(rows::authorities(), &cluster.keys.authorities);
            cluster.note_revocation(context);
            return cluster.publish(txn, context, Change::default());
        }
        KeyRecord::Certified { holder, key, generation } => (holder, key, generation),
        // Any authority may have signed it.
        KeyRecord::Seen { holder, key } => (holder, key, 0),
    };
    if !std::mem::replace(&mut cluster.keys.authorities.is_recording, true) {
        for holder in present_holders(cluster) {
            cluster.keys.put(txn, HolderRow { holder, keys: Vec::new(), is_incomplete: true });
        }
    }
    if let Holder::Storage(NodeId(host)) = holder {
        cluster.keys.authorities.strangers.remove(&host);
    }
    txn.put(rows::authorities(), &cluster.keys.authorities);
    cluster.keys.add(txn, holder, key, generation);
    let gone: Vec<Holder> = cluster.keys.holders.keys().copied().filter(|other| !is_listed(cluster, *other)).collect();
    for holder in gone {
        cluster.keys.forget(txn, holder);
    }
}

/// Forgets the keys of a storage node whose id another machine takes over, as after a reinstallation. That machine is
/// certified next, and the former one's files must not work again.
pub(super) fn forget_replaced(cluster: &mut Cluster, txn: &mut Txn<'_>, amendment: &Amendment) {
    for (id, new) in &amendment.changed.hosts {
        let is_other = |old: &Host| !old.secret.is_empty() && !new.secret.is_empty() && old.secret != new.secret;
        if cluster.hosts.all().get(id).is_some_and(is_other) {
            cluster.keys.forget(txn, Holder::Storage(NodeId(*id)));
        }
    }
}

/// The servers and valid credentials.
fn present_holders(cluster: &Cluster) -> Vec<Holder> {
    let servers = cluster.addresses().into_keys().map(Holder::Metadata);
    let nodes = cluster.present().map(|(id, _)| Holder::Storage(*id));
    let credentials = cluster.credentials.valid().map(|(id, _)| Holder::Client(id.0));
    servers.chain(nodes).chain(credentials).filter(|holder| is_listed(cluster, *holder)).collect()
}

/// Whether a holder's keys are kept. Those of an ended credential are, so that its holder can be told why it is refused.
fn is_listed(cluster: &Cluster, holder: Holder) -> bool {
    match holder {
        Holder::Metadata(id) => !is_removed_server(cluster, id),
        Holder::Storage(id) => !cluster.is_gone(id),
        Holder::Client(id) => id != CredentialId::ADMIN.0 && cluster.credentials.get(CredentialId(id)).is_some(),
        Holder::Admin(_) => false,
    }
}

/// Whether a metadata server was removed, or is a candidate that its host has lost before it was added.
pub(crate) fn is_removed_server(cluster: &Cluster, id: ServerId) -> bool {
    let is_assigned = || cluster.hosts.all().values().any(|host| host.metadata_id == Some(id.0));
    let is_withdrawn = || cluster.hosts.head().metadata_ids.contains(&id.0) && !is_assigned();
    cluster.servers.get(&id).map_or_else(is_withdrawn, is_gone)
}

/// Whether a storage node is still listed, but its host has departed and the cluster can do without it. One that drains
/// or has the last replica of a group keeps its key until its data is safe.
fn is_shut_out(cluster: &Cluster, node: NodeId) -> bool {
    let is_alive = |id: NodeId| cluster.nodes.get(&id).is_some_and(|row| row.record.alive);
    let has_departed = match cluster.hosts.all().get(&node.0).map(|host| host.stage) {
        None | Some(Stage::Member) => false,
        Some(Stage::Leaving) => !is_alive(node),
        Some(Stage::Lost | Stage::Left) => true,
    };
    let is_needed = || {
        cluster.groups.iter().any(|(_, row)| {
            let in_sync = || row.view.in_sync.iter().map(|member| member.node);
            in_sync().any(|id| id == node) && in_sync().all(|id| id == node || !is_alive(id))
        })
    };
    has_departed && cluster.nodes.contains_key(&node) && !cluster.is_gone(node) && !is_needed()
}

/// Whether a host has departed with a key that only a new authority ends.
fn has_kept_key(cluster: &Cluster, id: u64, host: &Host) -> bool {
    host.stage != Stage::Member
        && !cluster.keys.authorities.strangers.contains(&id)
        && (host.has_voted || is_shut_out(cluster, NodeId(id)))
}

/// Whether a host still has a metadata server, which would be given the next key.
fn has_server(cluster: &Cluster, host: &Host) -> bool {
    let addresses = cluster.addresses();
    let is_own = |id: &u64| addresses.get(&ServerId(*id)) == Some(&host.metadata_address);
    host.metadata_id.is_some() || cluster.hosts.head().dismissed.iter().any(is_own)
}

/// Whether a retired authority may vouch for a holder. `term` is that of shard 0.
fn may_be_vouched(cluster: &Cluster, holder: Holder, term: Term) -> bool {
    let has_right = match holder {
        Holder::Storage(node) => !is_shut_out(cluster, node),
        // Only the first host has had this key, unless hosts of release 0.3.0 share it.
        Holder::Client(id) if id == CredentialId::CLIENT.0 => {
            let first = cluster.hosts.all().get(&1);
            let is_used = first.is_some_and(|host| host.stage == Stage::Member && host.profile.uses_shared);
            is_used || !cluster.hosts.head().never_shared
        }
        // An earlier leader may have left the scheduler's key on its disk.
        Holder::Client(id) => {
            let row = cluster.credentials.get(CredentialId(id));
            row.is_some_and(|row| row.name != scheduler::CREDENTIAL || row.nonce == u128::from(term.0))
        }
        Holder::Metadata(_) | Holder::Admin(_) => true,
    };
    has_right && is_listed(cluster, holder)
}

/// Whether a holder may have a key that the cluster has never seen, and cannot replace that by itself.
fn is_unrecorded(cluster: &Cluster, row: &HolderRow, voters: &BTreeSet<CredentialId>) -> bool {
    let Holder::Client(id) = row.holder else { return row.keys.is_empty() };
    let id = CredentialId(id);
    let is_valid = cluster.credentials.get(id).is_some_and(|row| row.standing == CredentialState::Valid);
    let is_shared = id == CredentialId::CLIENT && !cluster.hosts.head().never_shared;
    is_valid && !voters.contains(&id) && (row.keys.is_empty() || is_shared)
}

/// What the authorities must follow. `None` until keys are recorded.
pub(crate) fn facts(cluster: &Cluster, term: Term) -> Option<KeyFacts> {
    if !cluster.keys.authorities.is_recording {
        return None;
    }
    let mut facts = KeyFacts::default();
    for (id, host) in cluster.hosts.all().iter().filter(|(id, host)| has_kept_key(cluster, **id, host)) {
        let hosts = if has_server(cluster, host) { &mut facts.departing } else { &mut facts.departed };
        hosts.insert(*id);
    }
    let voters = cluster.hosts.all().values().filter_map(|host| host.admin).collect();
    for row in cluster.keys.holders.values().filter(|row| may_be_vouched(cluster, row.holder, term)) {
        facts.keys.extend(row.keys.iter().map(|(key, generation)| (row.holder, *key, *generation)));
        facts.unrecorded.extend(is_unrecorded(cluster, row, &voters).then_some(row.holder));
    }
    Some(facts)
}
