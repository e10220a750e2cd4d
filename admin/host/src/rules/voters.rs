//! Which hosts run a metadata server, and the next change of the cluster's servers.
//!
//! The roster may assign a host a metadata server of one shard. That server is a *candidate* until the cluster has been
//! told of it.
//!
//! Invariants, for each shard:
//! * No id is given twice.
//! * A single voter stays alone until two candidates run, because two voters stop when either fails.
//! * A host gets a server only while fewer than three are assigned: a voter receives the signing key.
//! * A new server goes to the host that shares the fewest failure domains with the other servers.
//! * A leaving host hands its vote to another in one step, if another can take it.
//! * A candidate that is prepared to found the shard joins it only as its first server, because it begins a log.

use super::view::View;
use holdfast_types::shards::SHARDS_MAX;
use holdfast_types::{ServerId, ShardId};
use holdfast_wire::admin::{ServerPlace, StoragePlace};
use holdfast_wire::hosts::{Host, Roster, Stage, VOTERS, machine_of};
use holdfast_wire::shards::{HeldShard, NewServer};
use std::collections::BTreeSet;

/// A request to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a metadata server.
    AddServer {
        /// The candidate.
        new: NewServer,
        /// The server that leaves once the new one votes.
        replaces: Option<u64>,
    },
    /// Removes a metadata server.
    RemoveServer { id: u64 },
    /// Records a metadata server's new address.
    MoveServer {
        id: u64,
        /// `HOST:PORT`.
        address: String,
    },
    /// Drains a storage node, and removes it.
    RemoveNode { id: u64 },
}

/// The servers that the cluster has not been told of, by host.
pub fn candidates(roster: &Roster, view: &View) -> impl Iterator<Item = (u64, NewServer)> {
    roster.hosts.iter().filter_map(|(id, host)| Some((*id, candidate(host, view)?)))
}

/// A shard's candidates whose hosts have called lately.
fn promised(roster: &Roster, shard: ShardId, view: &View) -> Vec<NewServer> {
    let present = candidates(roster, view).filter(|(host, new)| new.shard == shard && view.present.contains(host));
    present.map(|(_, new)| new).collect()
}

fn shards(roster: &Roster, view: &View) -> impl Iterator<Item = ShardId> + use<> {
    let HeldShard(ShardId(count)) = roster.last_shard;
    view.first_shards(count).into_iter()
}

/// Sets the number of shards. It can fall only by shards that have no server yet.
///
/// # Errors
/// Which numbers are possible.
pub fn set_last_shard(roster: &mut Roster, last: ShardId, view: &View) -> Result<(), String> {
    let wanted = view.first_shards(last.0);
    if !last.holds_volumes() || wanted.len() < last.0 as usize {
        let most = view.first_shards(SHARDS_MAX).len();
        return Err(format!("this cluster can have 1 to {most} metadata shards"));
    }
    let is_dropped = |shard: &ShardId| !wanted.contains(shard) && !view.is_unfounded(*shard);
    if let Some((count, ShardId(number))) =
        (1..).zip(shards(roster, view)).filter(|(_, shard)| is_dropped(shard)).last()
    {
        return Err(format!("metadata shard {number} has servers, and cannot be removed; give at least {count}"));
    }
    roster.last_shard = HeldShard(last);
    withdraw(roster, view, |new| !wanted.contains(&new.shard));
    Ok(())
}

/// How many more hosts must join for every shard to have its voters.
pub fn hosts_missing(roster: &Roster, view: &View) -> usize {
    let open = |shard| VOTERS.saturating_sub(staying(roster, shard, view) + promised(roster, shard, view).len());
    shards(roster, view).map(open).sum::<usize>().saturating_sub(spare_hosts(roster, view).len())
}

pub(super) fn unused_id(roster: &Roster, view: &View) -> u64 {
    let ours = roster.hosts.keys().chain(&roster.metadata_ids);
    let used: BTreeSet<&u64> = ours.chain(view.servers.keys()).chain(view.nodes.keys()).chain(&view.prepared).collect();
    (1..).find(|id| !used.contains(id)).expect("ids do not run out")
}

/// Whether this host is its shard's only voter. It cannot leave, because other hosts may not learn of its successor.
pub fn has_last_vote(roster: &Roster, id: u64, view: &View) -> bool {
    let Some(Host { metadata_id: Some(metadata_id), shard: HeldShard(shard), .. }) = roster.hosts.get(&id) else {
        return false;
    };
    view.servers.get(metadata_id) == Some(&ServerPlace::Voter) && view.voters(*shard) == 1
}

/// Takes its metadata server from a host that can no longer run it.
pub fn dismiss(roster: &mut Roster, id: u64, view: &View) {
    let Some(host) = roster.hosts.get_mut(&id) else { return };
    host.has_voted |= view.lists(host.metadata_id);
    host.admin = None;
    roster.dismissed.extend(host.metadata_id.take());
}

/// Whether a host has a metadata server, but no administrator's credential.
pub fn lacks_admin(host: &Host, view: &View) -> bool {
    host.stage == Stage::Member
        && view.lists(host.metadata_id)
        && host.admin.is_none_or(|id| view.revoked.contains(&id))
}

/// Follows the cluster's changes, and assigns the missing servers. `view` must be newer than the last change here.
pub fn review(roster: &mut Roster, view: &View) {
    roster.has_formed |= view.is_formed;
    // A dismissed candidate stays here, because another registrar may just be adding it.
    roster.dismissed.retain(|metadata_id| view.servers.get(metadata_id) != Some(&ServerPlace::Gone));
    for (id, host) in &mut roster.hosts {
        follow(host, *id, view);
    }
    withdraw(roster, view, |new| view.lost.contains(&new.shard) || (new.founds && !view.is_unfounded(new.shard)));
    shards(roster, view).for_each(|shard| assign_servers(roster, shard, view));
}

/// Withdraws some candidates.
fn withdraw(roster: &mut Roster, view: &View, is_needless: impl Fn(NewServer) -> bool) {
    for host in roster.hosts.values_mut().filter(|host| candidate(host, view).is_some_and(&is_needless)) {
        host.metadata_id = None;
    }
}

fn assign_servers(roster: &mut Roster, shard: ShardId, view: &View) {
    let free = VOTERS.saturating_sub(staying(roster, shard, view));
    if free == 0 {
        return withdraw(roster, view, |new| new.shard == shard);
    }
    // A candidate whose host is silent stays assigned, but does not keep other hosts from getting a server.
    let promised = promised(roster, shard, view);
    let mut lacks_founder = view.is_unfounded(shard) && !promised.iter().any(|new| new.founds);
    let wanted = free.saturating_sub(promised.len()).max(lacks_founder.into());
    if lacks_founder && promised.len() >= free {
        withdraw(roster, view, |new| new == promised[0]);
    }
    // Too few hosts for a new shard stay free to replace the voters of the others.
    if view.is_unfounded(shard) && spare_hosts(roster, view).len() < wanted {
        return;
    }
    for _ in 0..wanted {
        let Some(id) = spare_hosts(roster, view).into_iter().min_by_key(|id| crowding(roster, *id, shard, view)) else {
            return;
        };
        let is_used = roster.metadata_ids.contains(&id) || view.servers.contains_key(&id);
        let metadata_id = if is_used { unused_id(roster, view) } else { id };
        roster.metadata_ids.insert(metadata_id);
        let host = roster.hosts.get_mut(&id).expect("it was just chosen");
        host.metadata_id = Some(metadata_id);
        host.shard = HeldShard(shard);
        host.founds = std::mem::take(&mut lacks_founder);
    }
}

/// How many of a shard's servers share a host's machine, its zone, and its rack.
fn crowding(roster: &Roster, id: u64, shard: ShardId, view: &View) -> [usize; 3] {
    let is_assigned = |host: &Host| host.stage == Stage::Member && host.metadata_id.is_some() && host.shard.0 == shard;
    let assigned = || roster.hosts.iter().filter(|(_, host)| is_assigned(host));
    let machine = machine_of(&roster.hosts[&id].storage_address);
    let sharing = |name: &str| {
        let label = |id: &u64| view.nodes.get(id)?.labels.iter().find(|label| label.0 == name);
        assigned().filter(|(other, _)| label(&id).is_some() && label(other) == label(&id)).count()
    };
    [
        assigned().filter(|(_, host)| machine_of(&host.storage_address) == machine).count(),
        sharing("zone"),
        sharing("rack"),
    ]
}

/// The hosts that can take a metadata server.
fn spare_hosts(roster: &Roster, view: &View) -> Vec<u64> {
    let unassigned = roster.hosts.iter().filter(|(_, host)| host.stage == Stage::Member && host.metadata_id.is_none());
    let present = unassigned.filter(|(id, host)| host.has_servers() && view.present.contains(id));
    let mut spare: Vec<(&u64, &Host)> = present.collect();
    // The signing key spreads no further than it must.
    spare.sort_by_key(|(_, host)| !host.has_voted);
    spare.into_iter().map(|(id, _)| *id).collect()
}

/// The metadata servers of the hosts that are leaving, and the dismissed ones.
fn vacating(roster: &Roster) -> impl Iterator<Item = u64> {
    let leaving = roster.hosts.values().filter(|host| host.stage == Stage::Leaving).filter_map(|host| host.metadata_id);
    leaving.chain(roster.dismissed.iter().copied())
}

/// The number of a shard's servers that vote or are about to, and will go on doing so.
fn staying(roster: &Roster, shard: ShardId, view: &View) -> usize {
    let is_silent = |metadata_id| {
        roster.hosts.iter().any(|(id, host)| host.metadata_id == Some(metadata_id) && !view.present.contains(id))
    };
    let counts = |id: u64, place: &ServerPlace| match place {
        ServerPlace::Voter => true,
        ServerPlace::Joining { .. } => !is_silent(id),
        ServerPlace::Leaving | ServerPlace::Gone => false,
    };
    view.servers_of(shard)
        .filter(|(id, place)| counts(*id, place) && vacating(roster).all(|metadata_id| metadata_id != *id))
        .count()
}

/// What to ask of the cluster now. It may refuse.
pub fn steps(roster: &Roster, view: &View) -> Vec<Step> {
    // The node of a host that has left is in use if it first started afterwards.
    let is_unwanted = |(id, host): &(&u64, &Host)| {
        matches!(host.stage, Stage::Lost | Stage::Left)
            && matches!(view.node_place(**id), Some(StoragePlace::In | StoragePlace::Draining))
    };
    let nodes = roster.hosts.iter().filter(is_unwanted).map(|(id, _)| Step::RemoveNode { id: *id });
    let moves = view.moved.iter().map(|id| Step::MoveServer { id: *id, address: view.addresses[id].clone() });
    nodes.chain(moves).chain(shards(roster, view).filter_map(|shard| metadata_step(roster, shard, view))).collect()
}

fn metadata_step(roster: &Roster, shard: ShardId, view: &View) -> Option<Step> {
    let candidates = candidates(roster, view).map(|(_, new)| new);
    let ready: Vec<_> = candidates.filter(|new| new.shard == shard && view.ready.contains(&new.server.0)).collect();
    let next = ready.iter().find(|new| new.founds == view.is_unfounded(shard));
    let add = |replaces| next.map(|new| Step::AddServer { new: new.clone(), replaces });

    // A shard makes one change at a time.
    let is_changing = |place: &ServerPlace| matches!(place, ServerPlace::Joining { .. } | ServerPlace::Leaving);
    if let Some((id, place)) = view.servers_of(shard).find(|(_, place)| is_changing(place)) {
        if roster.dismissed.contains(&id) {
            return (place != ServerPlace::Leaving).then_some(Step::RemoveServer { id });
        }
        let (host, entry) = roster.hosts.iter().find(|(_, host)| host.metadata_id == Some(id))?;
        let is_stuck = entry.stage == Stage::Leaving || (!view.present.contains(host) && !ready.is_empty());
        return (is_stuck && place != ServerPlace::Leaving).then_some(Step::RemoveServer { id });
    }
    // A shard's only server, as after a restore, stays until another takes its place.
    if let Some((id, _)) =
        view.servers_of(shard).find(|(id, _)| roster.dismissed.contains(id) && view.voters(shard) > 1)
    {
        return Some(Step::RemoveServer { id });
    }
    if let Some(id) =
        vacating(roster).find(|metadata_id| view.servers_of(shard).any(|(voter, _)| voter == *metadata_id))
    {
        let has_heir = !promised(roster, shard, view).is_empty();
        return if has_heir { add(Some(id)) } else { Some(Step::RemoveServer { id }) };
    }
    let voters = view.voters(shard);
    if voters < VOTERS && voters + ready.len() >= VOTERS { add(None) } else { None }
}

/// What the departure of a host waits for.
pub fn waits_for(roster: &Roster, id: u64, view: &View) -> String {
    let groups = view.nodes.get(&id).map_or(0, |node| node.groups_left);
    let heirs = roster.hosts.get(&id).map(|host| promised(roster, host.shard.0, view)).unwrap_or_default();
    match heirs.iter().find(|new| !view.ready.contains(&new.server.0)) {
        _ if groups > 0 => format!("{groups} groups to move to other hosts"),
        Some(new) => format!("metadata server {} to start and answer at {} (UDP)", new.server.0, new.address),
        None => "the cluster to remove the servers".into(),
    }
}

/// A host's server, if the cluster has not been told of that.
fn candidate(host: &Host, view: &View) -> Option<NewServer> {
    let server = ServerId(host.metadata_id.filter(|metadata_id| !view.servers.contains_key(metadata_id))?);
    Some(NewServer { server, address: host.metadata_address.clone(), shard: host.shard.0, founds: host.founds })
}

fn follow(host: &mut Host, id: u64, view: &View) {
    let place = view.node_place(id);
    host.stage = match (host.stage, place) {
        (Stage::Lost, Some(StoragePlace::Leaving { .. } | StoragePlace::Gone)) => Stage::Leaving,
        // An administrator has cancelled the drain.
        (Stage::Leaving, Some(StoragePlace::In)) => Stage::Member,
        (stage, _) => stage,
    };
    // Release 0.3.0 did not record this. A host's first server has the host's own id.
    host.has_voted |=
        host.metadata_id.into_iter().chain([id]).any(|metadata_id| view.servers.contains_key(&metadata_id));
    let is_leaving = host.stage == Stage::Leaving;
    host.metadata_id
        .take_if(|metadata_id| view.servers.get(metadata_id).map_or(is_leaving, |place| *place == ServerPlace::Gone));
    if host.metadata_id.is_none() {
        host.admin = None;
    }
    if is_leaving && host.metadata_id.is_none() && matches!(place, None | Some(StoragePlace::Gone)) {
        host.stage = Stage::Left;
        host.credential = None;
    }
}
