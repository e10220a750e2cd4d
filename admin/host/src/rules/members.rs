//! Who is a host: joins, returns, new addresses and departures. An error is a text for the operator.
//!
//! Invariants:
//! * No host takes the id or the address of a storage node that runs.
//! * A host that loses its secret or is removed loses its credential. Only a token brings it a new one.
//! * Only an operator's removal takes a storage node with the last replica of a group out of use.
//! * A host that moves gets a new metadata server, unless it has the only one, or the others were given its address.

use super::view::{Node, View};
use super::{tokens, voters};
use holdfast_types::DiskId;
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::hosts::{Host, Roster, Stage, machine_of};
use holdfast_wire::shards::HeldShard;
use std::collections::{BTreeMap, BTreeSet};

/// Bounds the rows that a token's bearer can add, for each kind of host. Far above the size of any tested cluster.
const HOSTS_MAX: usize = 4096;
/// The hosts that only mount have ids above this, so that they leave no gaps between those of storage nodes.
const CLIENTS_AFTER: u64 = 10_000;

/// The storage nodes whose data a machine has, each with the ids of those disks. Release 0.4.0 names no disks.
pub type Found = BTreeMap<u64, BTreeSet<DiskId>>;

/// The roster of a new cluster, whose first host has storage node 1 and metadata server 1.
pub fn found(first: Host) -> Roster {
    let hosts = [(1, Host { metadata_id: Some(1), ..first })].into();
    Roster { hosts, metadata_ids: [1].into(), never_shared: true, ..Roster::default() }
}

/// The newest host with this secret, and its id.
pub fn find<'a>(roster: &'a Roster, secret: &str) -> Option<(u64, &'a Host)> {
    roster.hosts.iter().rfind(|(_, host)| !secret.is_empty() && host.secret == secret).map(|(id, host)| (*id, host))
}

/// The id of the host with this id, name or address.
///
/// # Errors
/// If no host or several have that name.
pub fn named(roster: &Roster, word: &str, view: &View) -> Result<u64, String> {
    if let Ok(id) = word.parse() {
        return Ok(id);
    }
    let unlisted = |(id, _): &(&u64, _)| !roster.hosts.contains_key(id);
    let is_at = |address: &str| !word.is_empty() && machine_of(address) == word;
    if let Some((id, _)) = view.nodes.iter().filter(unlisted).find(|(_, node)| is_at(&node.address)) {
        return Ok(*id);
    }
    let is_named = |host: &Host| {
        is_at(&host.storage_address)
            || (!word.is_empty() && (host.profile.name == word || host.profile.address == word))
    };
    let (left, listed): (Vec<_>, Vec<_>) =
        roster.hosts.iter().filter(|(_, host)| is_named(host)).partition(|(_, host)| host.stage == Stage::Left);
    match (listed.as_slice(), left.last()) {
        ([(id, _)], _) | ([], Some((id, _))) => Ok(**id),
        ([], None) => Err(format!("there is no host {word:?}; see `holdfast host list`")),
        _ => Err(format!("{} hosts are called {word:?}; give the id that `holdfast host list` shows", listed.len())),
    }
}

/// Whether the cluster has never held data, and has no host with servers but the first.
pub fn is_unused(roster: &Roster) -> bool {
    let is_idle = |host: &Host| host.stage == Stage::Left || !host.has_servers();
    !roster.has_formed && roster.hosts.iter().all(|(id, host)| *id == 1 || is_idle(host))
}

/// Adds a host that only mounts, and returns its id. One that asks again keeps its id.
///
/// # Errors
/// If there are too many.
pub fn admit_client(roster: &mut Roster, new: Host, view: &View) -> Result<u64, String> {
    let repeated = find(roster, &new.secret).filter(|(_, host)| host.stage == Stage::Member && !host.has_servers());
    if let Some((id, _)) = repeated {
        return Ok(id);
    }
    let used = roster.hosts.keys().chain(view.nodes.keys());
    let id = used.fold(CLIENTS_AFTER, |most, id| most.max(*id)).checked_add(1).ok_or("no id is left for a host")?;
    let is_full = |roster: &Roster| roster.hosts.values().filter(|host| !host.has_servers()).count() >= HOSTS_MAX;
    if is_full(roster) {
        roster.hosts.retain(|_, host| host.has_servers() || host.stage != Stage::Left);
    }
    if is_full(roster) {
        return Err(format!("{HOSTS_MAX} hosts mount, which is the limit; remove some with `holdfast host remove`"));
    }
    roster.hosts.insert(id, new);
    Ok(id)
}

/// Adds a host with servers, and returns its id. It becomes a storage node that is down if it has data of that node.
/// Otherwise it replaces a host that is down at its address. If that one has a last replica, the machine keeps its id
/// instead, so that nothing moves while a disk is merely not mounted.
///
/// # Errors
/// If its address is in use, it would cut off a last replica, or there are too many.
pub fn admit(roster: &mut Roster, new: Host, found: &Found, view: &View) -> Result<u64, String> {
    let awaited = found.keys().filter_map(|id| Some((*id, view.nodes.get(id).filter(|node| node.is_awaited())?)));
    if let Some((id, node)) = awaited.max_by_key(|(id, node)| (!node.last_replicas.is_empty(), *id)) {
        presume(roster, id, view)?;
        let is_elsewhere = roster.hosts[&id].stage == Stage::Member && node.address != new.storage_address;
        if let Some(DiskId(disk)) = lacking_disks(id, found, view).first().filter(|_| is_elsewhere) {
            return Err(format!(
                "this machine has data of storage node {id}, but not its disk {disk}, which has the only replica of some \
                 groups. Nothing was changed; mount that disk here, and add it with --disk. If it is gone for good, first \
                 run on a voter: holdfast host remove {id}"
            ));
        }
        return reinstall(roster, id, new, view).map(|()| id);
    }
    let is_member = |id: &u64| roster.hosts.get(id).is_some_and(|host| host.stage == Stage::Member);
    let is_needed = |(id, node): &(u64, &Node)| node.is_awaited() && is_member(id) && !node.last_replicas.is_empty();
    let needed = view.nodes_at(&new.storage_address).find(is_needed).map(|(id, _)| id);
    if let Some(id) = needed {
        return reinstall(roster, id, new, view).map(|()| id);
    }
    for (id, node) in view.nodes_at(&new.storage_address) {
        match roster.hosts.get(&id).map(|host| host.stage) {
            Some(Stage::Member) if !node.is_alive => displace(roster, id, view)?,
            Some(_) if !node.is_alive => {}
            Some(_) | None => return Err(in_use(&new.storage_address, id, node.is_alive)),
        }
    }
    let unstarted = roster.hosts.iter_mut().filter(|(id, _)| **id != 1 && !view.nodes.contains_key(id));
    let mut repeated = None;
    for (id, host) in unstarted.filter(|(_, host)| host.stage == Stage::Member) {
        let has_address = host.storage_address == new.storage_address;
        if host.secret == new.secret && has_address && host.metadata_address == new.metadata_address {
            repeated = Some(*id);
        } else if host.secret == new.secret || has_address {
            // An attempt that was given up.
            host.stage = Stage::Leaving;
        }
    }
    if let Some(id) = repeated {
        return Ok(id);
    }
    if roster.hosts.values().filter(|host| host.has_servers()).count() >= HOSTS_MAX {
        return Err(format!("{HOSTS_MAX} hosts have joined, which is the limit; use `holdfast admin storage add`"));
    }
    let id = voters::unused_id(roster, view);
    forget_secret(roster, &new.secret);
    roster.hosts.insert(id, new);
    Ok(id)
}

/// The disks of a storage node that have a last replica, and that a machine lacks.
pub fn lacking_disks(id: u64, found: &Found, view: &View) -> BTreeSet<DiskId> {
    let needed = view.nodes.get(&id).map(|node| node.last_replicas.clone()).unwrap_or_default();
    match found.get(&id) {
        Some(disks) if disks.is_empty() => BTreeSet::new(),
        Some(disks) => &needed - disks,
        None => needed,
    }
}

/// Takes a host's vote and credentials, because another machine has joined in its place.
fn displace(roster: &mut Roster, id: u64, view: &View) -> Result<(), String> {
    if voters::has_last_vote(roster, id, view) {
        return Err(format!("host {id} has the only metadata server of its shard; let more hosts join first"));
    }
    remove(roster, id, Stage::Lost, view);
    Ok(())
}

fn forget_secret(roster: &mut Roster, secret: &str) {
    roster.hosts.values_mut().filter(|host| host.secret == secret).for_each(|host| host.secret.clear());
}

fn in_use(address: &str, node: u64, is_alive: bool) -> String {
    if is_alive {
        return format!("storage node {node} runs at {address}; give this host another address with --address");
    }
    format!(
        "{address} is the address of storage node {node}. If that is gone for good, first run on a voter: holdfast host \
         remove {node}"
    )
}

fn reinstall(roster: &mut Roster, id: u64, new: Host, view: &View) -> Result<(), String> {
    if roster.hosts[&id].secret != new.secret {
        displace(roster, id, view)?;
        let former = find(roster, &new.secret).filter(|(_, host)| host.stage == Stage::Member && host.has_servers());
        if let Some((former, _)) = former {
            exchange(roster, former, id, view)?;
        }
    }
    relocate(roster, id, &new.metadata_address, &new.storage_address, view)?;
    forget_secret(roster, &new.secret);
    let host = roster.hosts.get_mut(&id).expect("it was just moved");
    host.secret = new.secret;
    host.profile = new.profile;
    host.retired_disks.clear();
    host.stage = Stage::Member;
    Ok(())
}

/// Lets a member go on as host `id`. Its metadata server keeps running, because the quorum may need it. Its former
/// storage node is removed, unless that has a last replica.
fn exchange(roster: &mut Roster, former: u64, id: u64, view: &View) -> Result<(), String> {
    let stage = match view.nodes.get(&former) {
        Some(node) if node.is_alive => return Err(format!("this host runs storage node {former}; stop that first")),
        Some(node) if node.last_replicas.is_empty() => Stage::Lost,
        Some(_) => Stage::Member,
        None => Stage::Leaving,
    };
    let old = roster.hosts[&former].clone();
    roster.hosts.insert(former, Host { stage, metadata_id: None, credential: None, admin: None, ..old.clone() });
    let has_voted = old.has_voted || roster.hosts[&id].has_voted;
    roster.hosts.insert(id, Host { has_voted, credential: None, admin: None, ..old });
    Ok(())
}

/// Gives a host other addresses.
///
/// # Errors
/// If another host runs there, or its shard cannot replace its vote.
pub fn relocate(roster: &mut Roster, id: u64, metadata: &str, storage: &str, view: &View) -> Result<(), String> {
    if let Some((other, _)) = view.nodes_at(storage).find(|(other, node)| *other != id && node.is_alive) {
        return Err(in_use(storage, other, true));
    }
    let host = roster.hosts.get(&id).filter(|host| host.has_servers()).ok_or("this host has no servers")?;
    let is_only_server = host.metadata_id.is_some_and(|metadata_id| view.addresses.keys().eq([&metadata_id]));
    if host.metadata_address != metadata && !is_only_server && !is_expected(host, metadata, view) {
        if voters::has_last_vote(roster, id, view) {
            return Err("this host has the only metadata server of its shard; let more hosts join first".into());
        }
        voters::dismiss(roster, id, view);
    }
    let host = roster.hosts.get_mut(&id).expect("it was just found");
    host.metadata_address = metadata.into();
    host.storage_address = storage.into();
    Ok(())
}

/// Whether the registrar's own host was told that this host's metadata server is now at an address.
pub fn is_expected(host: &Host, metadata: &str, view: &View) -> bool {
    view.lists(host.metadata_id)
        && host.metadata_id.and_then(|metadata_id| view.dialled.get(&metadata_id)).is_some_and(|at| at == metadata)
}

/// Lists the host of a storage node that the roster lacks, with the metadata server that has the matching address.
///
/// # Errors
/// If there is no such node.
pub fn presume(roster: &mut Roster, id: u64, view: &View) -> Result<(), String> {
    if roster.hosts.contains_key(&id) {
        return Ok(());
    }
    let node = view.nodes.get(&id).filter(|node| node.place != StoragePlace::Gone);
    let node = node.ok_or_else(|| format!("there is no host {id}; see `holdfast host list`"))?;
    let metadata_address = match node.address.rsplit_once(':').map(|(name, port)| (name, port.parse::<u16>())) {
        Some((name, Ok(4200))) => format!("{name}:4100"),
        Some((name, Ok(port))) => format!("{name}:{}", port.saturating_sub(1)),
        Some(_) | None => String::new(),
    };
    let host = Host { metadata_address, storage_address: node.address.clone(), ..Host::default() };
    enrol(roster, id, host, &[], view);
    Ok(())
}

/// Lists a host that has proved to run storage node `id`, as after a restore of an older roster. `used` are the ids of
/// all its metadata servers so far.
pub fn enrol(roster: &mut Roster, id: u64, mut host: Host, used: &[u64], view: &View) {
    roster.metadata_ids.extend(used);
    let is_taken =
        |metadata_id| roster.hosts.iter().any(|(other, host)| *other != id && host.metadata_id == Some(metadata_id));
    let own = view.addresses.iter().find(|(metadata_id, at)| **at == host.metadata_address && !is_taken(**metadata_id));
    host.metadata_id = own.map(|(metadata_id, _)| *metadata_id);
    host.shard = host.metadata_id.map(|metadata_id| HeldShard(view.shard_of(metadata_id))).unwrap_or_default();
    host.has_voted =
        host.metadata_id.is_some() || used.iter().any(|metadata_id| view.servers.contains_key(metadata_id));
    if view.node_place(id) == Some(StoragePlace::Gone) {
        host.stage = Stage::Leaving;
    }
    roster.hosts.insert(id, host);
}

/// Adds the first host's file to the replicated roster. The replicated entries are the newer ones.
pub fn merge(roster: &mut Roster, file: Roster) {
    roster.never_shared = file.never_shared && (roster.never_shared || roster.hosts.is_empty());
    for (id, mut host) in file.hosts {
        host.profile.uses_shared = true;
        roster.hosts.entry(id).or_insert(host);
    }
    roster.metadata_ids.extend(file.metadata_ids);
    roster.dismissed.extend(file.dismissed);
    roster.tokens.extend(file.tokens);
    roster.has_formed |= file.has_formed;
    roster.last_shard = HeldShard(roster.last_shard.0.max(file.last_shard.0));
}

/// Records that a host is [`Stage::Lost`] or [`Stage::Leaving`], and ends its credential and its tokens. One that is
/// down loses its vote at once, because that vote helps no majority.
pub fn remove(roster: &mut Roster, id: u64, stage: Stage, view: &View) {
    if view.nodes.get(&id).is_some_and(|node| !node.is_alive) {
        voters::dismiss(roster, id, view);
    }
    tokens::end_those_of(roster, id);
    if let Some(host) = roster.hosts.get_mut(&id) {
        host.stage = stage;
        host.credential = None;
    }
}
