//! Routes a registrar's requests, checks who sends them, and answers those about hosts that have joined.

use crate::local::admin_keys;
use crate::local::roster_file;
use crate::protocol::{
    AdminCommand, Change, Described, Failure, IssuedToken, KeysLeft, PollResponse, REGISTRAR, Request, check_addresses,
};
use crate::registrar::admission;
use crate::registrar::registry::Registry;
use crate::rules::{members, tokens, voters};
use anyhow::{Error, Result, bail, ensure};
use holdfast_client::RequestError;
use holdfast_rpc::{PeerIdentity, Role, ca};
use holdfast_types::{NodeId, ShardId};
use holdfast_wire::admin::StoragePlace;
use holdfast_wire::authority::{Application, TOKEN_LIFETIME_MAX};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{Host, Permit, Profile, Roster, Stage};
use holdfast_wire::metadata::{self, MetadataError};
use serde_json::{Value, json};
use std::collections::VecDeque;

/// The unknown hosts that are remembered. Each enrols right after its call.
const UNKNOWN_HOSTS_MAX: usize = 256;
/// Every status carries each host's profile.
const PROFILE_BYTES_MAX: usize = 4096;

#[derive(Default)]
pub struct RequestHandler {
    /// The secrets of unknown hosts that have called with a certificate for mounts. Only they may enrol, because the key
    /// of a storage node that was set up by hand must not lead to a credential.
    unknown_hosts: VecDeque<String>,
}

impl RequestHandler {
    pub async fn answer(&mut self, registry: &mut Registry<'_>, from: PeerIdentity, request: Request) -> Result<Value> {
        let profile_bytes = request.profile().map_or(0, |profile| json!(profile).to_string().len());
        ensure!(profile_bytes <= PROFILE_BYTES_MAX, "a host's description has at most {PROFILE_BYTES_MAX} bytes");
        if !matches!(request, Request::Poll { .. }) {
            registry.look().await?;
        }
        Ok(match request {
            Request::Join(joining) => json!(admission::join(registry, from, joining).await?),
            Request::Return(returning) => json!(admission::readmit(registry, from, returning).await?),
            Request::Enrol(enrolment) => {
                ensure!(
                    registry.takes_enrolments() && self.unknown_hosts.contains(&enrolment.secret),
                    Failure::Unknown
                );
                json!(admission::enrol(registry, from, enrolment).await?)
            }
            Request::Poll { secret, profile } => {
                let polled = poll(registry, &secret, profile).await;
                if polled.is_err() && from.caller().credential().is_some_and(|id| !id.is_bearer()) {
                    self.unknown_hosts.push_front(secret);
                    self.unknown_hosts.truncate(UNKNOWN_HOSTS_MAX);
                }
                json!(polled?)
            }
            Request::MetadataServer { secret, application } => {
                json!(admission::metadata_server(registry, entitled(registry, &secret)?, application).await?)
            }
            Request::Credential { secret, application } => {
                json!(admission::certify_host(registry, entitled(registry, &secret)?, application).await?)
            }
            Request::Change { secret, change } => json!(update(registry, entitled(registry, &secret)?, change).await?),
            Request::Leave { secret, is_lost } => json!(depart(registry, registry.caller(&secret)?.0, is_lost).await?),
            Request::Shards { secret, last } => {
                require_voter(registry, from, &secret)?;
                json!(set_shards(registry, last).await?)
            }
            Request::Admin { secret, command } => {
                require_voter(registry, from, &secret)?;
                administer(registry, &secret, command).await?
            }
        })
    }
}

fn is_revoked(registry: &Registry<'_>, host: &Host) -> bool {
    host.credential.is_some_and(|id| registry.view.revoked.contains(&id))
}

/// The id of a member whose credential is not revoked.
fn entitled(registry: &Registry<'_>, secret: &str) -> Result<u64> {
    let (id, host) = registry.caller(secret)?;
    ensure!(
        host.stage == Stage::Member && !is_revoked(registry, &host),
        "this host was removed, or its credential was revoked. To bring it back, make a token with `holdfast host token` \
         on a voter, and run here: holdfast host join TOKEN"
    );
    Ok(id)
}

fn require_voter(registry: &Registry<'_>, from: PeerIdentity, secret: &str) -> Result<()> {
    let votes = |host: &Host| host.stage == Stage::Member && registry.view.lists(host.metadata_id);
    let is_administrator = from == REGISTRAR && !registry.view.revoked.contains(&CredentialId::ADMIN);
    if is_administrator
        || secret == registry.record.secret
        || registry.caller(secret).is_ok_and(|(_, host)| votes(&host))
    {
        return Ok(());
    }
    let voters = registry.view.addresses.values().filter_map(|address| Some(address.rsplit_once(':')?.0));
    bail!("this host has no vote; run this command on a voter ({})", voters.collect::<Vec<_>>().join(", "))
}

async fn poll(registry: &mut Registry<'_>, secret: &str, profile: Option<Profile>) -> Result<PollResponse> {
    // A copy of a host that only mounts calls from elsewhere while the original is present.
    let is_original = |(id, host): &(u64, Host)| {
        let has_address = profile.as_ref().is_some_and(|own| own.address == host.profile.address);
        // A command sends no profile. Its call must not keep a former address present.
        let has_moved = profile.is_some() && !registry.view.present.contains(id);
        host.has_servers() || has_address || host.profile.address.is_empty() || has_moved
    };
    let heard = registry.caller(secret).ok().filter(is_original).map(|(id, _)| id);
    registry.hear(heard).await?;
    let (id, host) = registry.caller(secret)?;
    if let Some(profile) = profile.filter(|own| *own != host.profile && heard.is_some() && host.stage == Stage::Member)
    {
        registry.amend(id, |host| host.profile = profile).await?;
    }
    host_status(registry, &registry.roster, id).await
}

async fn host_status(registry: &Registry<'_>, roster: &Roster, id: u64) -> Result<PollResponse> {
    let view = &registry.view;
    let host = roster.hosts.get(&id).ok_or(Failure::Unknown)?;
    let is_own = |metadata_id| view.addresses.get(metadata_id) == Some(&host.metadata_address);
    let votes = view.lists(host.metadata_id) || roster.dismissed.iter().any(is_own);
    Ok(PollResponse {
        stage: if votes && host.stage == Stage::Left { Stage::Leaving } else { host.stage },
        metadata_id: host.metadata_id,
        servers: view.addresses.keys().copied().collect(),
        waits_for: voters::waits_for(roster, id, view),
        is_replicated: registry.is_replicated(),
        address: if host.has_servers() { &host.storage_address } else { &host.profile.address }.clone(),
        votes,
        is_up: view.nodes.get(&id).is_some_and(|node| node.is_alive),
        has_heir: voters::hosts_missing(roster, view) == 0,
        credential: host.credential,
        admin: host.admin.filter(|id| !view.revoked.contains(id)),
        is_revoked: is_revoked(registry, host),
        is_shared_revoked: view.revoked.contains(&CredentialId::CLIENT),
        never_shared: roster.never_shared,
        retired_disks: host.retired_disks.clone(),
        restore: None,
        addresses: view.addresses.clone(),
        is_needed: view.nodes.get(&id).is_some_and(|node| node.is_awaited() && !node.last_replicas.is_empty()),
        lacks_data: registry.lacks_data,
        is_half_encrypted: view.is_half_encrypted,
        has_voted: host.has_voted,
        keys: if host.stage == Stage::Member || !host.has_servers() {
            KeysLeft::Valid
        } else {
            registry.keys_left(id).await
        },
    })
}

async fn update(registry: &mut Registry<'_>, id: u64, change: Change) -> Result<()> {
    match change {
        Change::Address { metadata, storage, has_former } => {
            check_addresses(&metadata, &storage)?;
            if let Some(node) = registry.view.nodes.get(&id).filter(|node| !has_former && node.address != storage) {
                let at = &node.address;
                ensure!(
                    !registry.runs(id).await?,
                    "this is a copy of host {id}, which runs at {at}; let it reach that port"
                );
            }
            // Only another voter knows whether the others were given this address.
            let is_own =
                registry.record.storage == Some(id) && registry.is_replicated() && registry.view.addresses.len() > 1;
            let is_news = |host: &Host| {
                host.metadata_address != metadata && members::is_expected(host, &metadata, &registry.view)
            };
            if is_own && registry.roster.hosts.get(&id).is_some_and(is_news) {
                bail!(Failure::Busy("no other voter has recorded this host's address yet".into()));
            }
            let mut roster = registry.roster.clone();
            members::relocate(&mut roster, id, &metadata, &storage, &registry.view).map_err(Error::msg)?;
            registry.view.present.insert(id);
            registry.commit(roster).await
        }
        Change::RetiredDisks(disks) => registry.amend(id, |host| host.retired_disks = disks).await,
    }
}

async fn administer(registry: &mut Registry<'_>, secret: &str, command: AdminCommand) -> Result<Value> {
    let mut roster = registry.roster.clone();
    match command {
        AdminCommand::CreateToken { id, is_for_clients, seconds, application } => {
            let permit = Permit { is_for_clients, until: ca::wall_clock() + seconds.min(TOKEN_LIFETIME_MAX) };
            let maker = registry.caller(secret).ok().map(|(host, _)| host);
            Ok(json!(create_token(registry, (id, permit), maker, &application).await?))
        }
        AdminCommand::RevokeTokens => {
            roster.tokens.clear();
            roster_file::revoke_tokens(registry.host_dir)?;
            Ok(json!(registry.commit(roster).await?))
        }
        AdminCommand::Describe { host } => {
            let id = members::named(&roster, &host, &registry.view).map_err(Error::msg)?;
            members::presume(&mut roster, id, &registry.view).map_err(Error::msg)?;
            let host = Host { secret: String::new(), ..roster.hosts[&id].clone() };
            Ok(json!(Described { id, host, status: host_status(registry, &roster, id).await? }))
        }
        AdminCommand::Remove { id } => {
            members::presume(&mut roster, id, &registry.view).map_err(Error::msg)?;
            registry.commit(roster).await?;
            Ok(json!(depart(registry, id, true).await?))
        }
    }
}

async fn create_token(
    registry: &mut Registry<'_>,
    (id, permit): (u64, Permit),
    maker: Option<u64>,
    application: &Application,
) -> Result<IssuedToken> {
    ensure!(CredentialId(id).is_bearer(), "{id} is not the id of a token");
    // The key in ca/ follows the end of a rotation within seconds.
    let certified = admin_keys::certify(registry.host_dir, PeerIdentity { role: Role::Client, id }, application, None)
        .map_err(|error| Failure::Busy(error.to_string()))?;
    let mut registrars = vec![registry.record.own_registrar()];
    if !registry.is_replicated() {
        roster_file::add_token(registry.host_dir, id, permit)?;
        return Ok(IssuedToken { registrars, certified });
    }
    let mut roster = registry.roster.clone();
    tokens::add(&mut roster, id, permit, ca::wall_clock()).map_err(Error::msg)?;
    if let Some(maker) = maker {
        tokens::attribute(&mut roster, [id], maker);
    }
    registry.commit(roster).await?;
    // Release 0.3.0 can still join to mount, and reads only one address.
    for host in registry.roster.hosts.values().filter(|host| host.metadata_id.is_some() && !permit.is_for_clients) {
        if check_addresses(&host.profile.registrar, &host.storage_address).is_ok()
            && !registrars.contains(&host.profile.registrar)
        {
            registrars.push(host.profile.registrar.clone());
        }
    }
    Ok(IssuedToken { registrars, certified })
}

/// Begins a host's departure. One that `is_lost` may wait for its replacement.
async fn depart(registry: &mut Registry<'_>, id: u64, is_lost: bool) -> Result<()> {
    let before = registry.roster.hosts.get(&id).ok_or(Failure::Unknown)?.stage;
    if matches!(before, Stage::Leaving | Stage::Left) {
        return Ok(());
    }
    ensure!(
        !voters::has_last_vote(&registry.roster, id, &registry.view),
        "host {id} has the only metadata server of its shard. Nothing was changed; let hosts join until each shard has three"
    );
    let mut stage = Stage::Leaving;
    if registry.view.nodes.contains_key(&id) {
        let place = StoragePlace::Leaving { successor: None };
        match registry.request(metadata::Request::PlaceStorage { node: NodeId(id), place }).await {
            // The review must not take the older place for a cancelled drain.
            Ok(_) => registry.look().await?,
            Err(RequestError::Refused(MetadataError::Invalid { reason })) => {
                let may_wait = is_lost && (before == Stage::Lost || !registry.runs(id).await?);
                let or_else = if is_lost { ". A host that is switched off can be removed at once" } else { "" };
                ensure!(
                    may_wait,
                    "storage node {id} cannot leave: {reason}. Nothing was changed; `holdfast host token` on a voter \
                     prints the command for a new host{or_else}"
                );
                stage = Stage::Lost;
            }
            Err(error) => return Err(error.into()),
        }
    }
    let mut roster = registry.roster.clone();
    members::remove(&mut roster, id, stage, &registry.view);
    registry.commit(roster).await
}

/// Returns how many more hosts the shards need.
async fn set_shards(registry: &mut Registry<'_>, last: ShardId) -> Result<usize> {
    if last > ShardId::VOLUMES {
        ensure!(registry.view.is_formed, "the cluster has not formed yet; let the hosts join first");
    }
    let mut roster = registry.roster.clone();
    voters::set_last_shard(&mut roster, last, &registry.view).map_err(Error::msg)?;
    registry.commit(roster).await?;
    Ok(voters::hosts_missing(&registry.roster, &registry.view))
}
