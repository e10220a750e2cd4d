//! Below feature level 4 one host has the roster in a file. If that host is lost, the voter that removes it begins a new
//! file, in which the other hosts enrol. So the upgrade need not be finalized first.
//!
//! Invariants:
//! * A voter keeps a new file only if every other voter says, after it was written, that it has none.
//! * The new file takes the removed host's vote. A host without a vote gives up its file if a voter has another.

use crate::caller::{self, Caller, Unanswered};
use crate::compat::roster_file;
use crate::local::host_dir::{HostDir, Record};
use crate::local::settings;
use crate::protocol::{Failure, Request};
use crate::rules::{Node, View, members, voters};
use anyhow::{Context, Error, Result, bail, ensure};
use holdfast_client::MetadataAddress;
use holdfast_wire::admin::ServerPlace;
use holdfast_wire::hosts::{Host, Roster, Stage};
use holdfast_wire::level::Feature;
use holdfast_wire::upgrade::ClusterStatusV2;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a registrar may take to say whether it has the roster.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
const FIRST: u64 = 1;

/// Begins a file on this host, in which the host called `word` is lost. Returns that host's id.
pub async fn inherit(
    host_dir: &HostDir,
    record: &Record,
    word: &str,
    confirm: impl Fn(&str) -> Result<()>,
) -> Result<u64> {
    ensure!(record.administers, "this host has no vote; run this command on a voter");
    let mut view = caller::leaders_view(host_dir).await.context("no metadata leader answers; see `holdfast status`")?;
    // At this level, the cluster keeps the former address of a server that has moved.
    for listed in host_dir.cluster_file()?.metadata {
        view.addresses.entry(listed.id).and_modify(|address| *address = listed.address);
    }
    let mut roster = Roster::default();
    let id = members::named(&roster, word, &view).ok().with_context(|| {
        format!("no storage node is at {word:?}; give the id of the host's node, which `holdfast status` shows")
    })?;
    let node = view.nodes.get(&id);
    ensure!(node.is_none_or(|node| !node.is_alive), Unanswered::OnlyFirst);
    // The first host may have given up its servers.
    if id == FIRST && !node.is_some_and(Node::is_awaited) {
        roster.hosts.insert(id, Host { stage: Stage::Left, has_voted: true, ..Host::default() });
    } else {
        members::presume(&mut roster, id, &view).map_err(Error::msg)?;
        ensure!(!voters::has_last_vote(&roster, id, &view), "host {id} has the only metadata server of its shard");
        members::remove(&mut roster, id, Stage::Lost, &view);
    }
    roster.last_shard.0 = view.shards.ids().into_iter().max().unwrap_or(roster.last_shard.0);
    let is_needed = node.is_some_and(|node| !node.last_replicas.is_empty());
    let warning = if is_needed { " It has the only replica of some groups." } else { "" };
    confirm(&format!("This removes host {id} permanently, and this host takes over the list of hosts.{warning}"))?;
    view.addresses.retain(|server, _| !roster.dismissed.contains(server) && record.metadata != Some(*server));
    refuse_rivals(host_dir, record, &view).await?;
    host_dir.lock_own().and_then(|_lock| roster_file::write(host_dir, &roster))?;
    // Another voter may have done the same at the same time.
    if let Err(error) = refuse_rivals(host_dir, record, &view).await {
        host_dir.lock_own().and_then(|_lock| roster_file::remove(host_dir))?;
        return Err(error);
    }
    Ok(id)
}

/// Fails unless the hosts of all these servers say that they have no roster.
async fn refuse_rivals(host_dir: &HostDir, record: &Record, view: &View) -> Result<()> {
    for (server, address) in &view.addresses {
        ensure!(
            has_roster(host_dir, record, *server, address).await? == Some(false),
            "the voter at {address} may have the list of hosts. Upgrade it and start its holdfast-host.service, or remove \
             that host first if it is lost. Then repeat this command"
        );
    }
    Ok(())
}

/// Whether a voter answers from a roster, although this host has the file and no vote. If the file does not know that the
/// vote is gone, this host may have been removed, so each upgraded voter must answer.
pub async fn is_superseded(
    host_dir: &HostDir,
    record: &Record,
    roster: &Roster,
    view: &View,
    cluster: &ClusterStatusV2,
) -> Result<bool> {
    let upgraded = cluster.metadata_builds.iter().filter(|(_, build)| build.knows(Feature::Hosts));
    let successors: BTreeSet<u64> = upgraded.map(|(id, _)| id.0).collect();
    let metadata_id = record.storage.and_then(|id| roster.hosts.get(&id)?.metadata_id);
    let is_ousted = metadata_id.is_some_and(|metadata_id| view.servers.get(&metadata_id) == Some(&ServerPlace::Gone));
    for (server, address) in view.addresses.iter().filter(|_| !view.lists(record.metadata)) {
        match has_roster(host_dir, record, *server, address).await? {
            Some(true) => return Ok(true),
            None if is_ousted && successors.contains(server) => {
                bail!(Failure::Busy(format!("the voter at {address} may have taken over the list of hosts")))
            }
            Some(false) | None => {}
        }
    }
    Ok(false)
}

/// Asks the registrar beside a metadata server. `None` if that does not tell.
async fn has_roster(host_dir: &HostDir, record: &Record, id: u64, address: &str) -> Result<Option<bool>> {
    let mut registrars = settings::registrars_beside(&[MetadataAddress { id, address: address.into() }]);
    registrars.retain(|other| *other != record.own_registrar());
    let registrar = Caller::new(caller::identity(&host_dir.cluster_file()?)?, registrars);
    let poll = Request::Poll { secret: String::new(), profile: None };
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, registrar.ask_once::<()>(&poll)).await.context("no answer");
    Ok(match answer.and_then(|answer| answer) {
        Ok(Err(Unanswered::OnlyFirst)) => Some(false),
        Err(error) if error.is::<Failure>() => Some(true),
        Ok(_) | Err(_) => None,
    })
}
