//! A registrar's access to the cluster: it reads and changes the roster, and has certificates signed.
//!
//! Invariants:
//! * The view is newer than the roster, and a change is stored only if the roster is still the same.
//! * The first host's file is deleted only after the metadata service has its content.

use super::handover;
use crate::caller;
use crate::local::host_dir::{self, HostDir, Record};
use crate::local::roster_file::{self, Presence};
use crate::local::{admin_keys, servers};
use crate::protocol::{Failure, KeysLeft, digest};
use crate::rules::{View, members, voters};
use anyhow::{Result, bail};
use holdfast_client::{Cluster, ClusterFile, MetadataAddress, RequestError};
use holdfast_metadata_server::health::Code;
use holdfast_rpc::{PeerIdentity, Role, retired};
use holdfast_setup::layout;
use holdfast_types::{LogIndex, ServerId};
use holdfast_wire::admin::{AdminAnswer, AdminRequest};
use holdfast_wire::authority::{
    Application, AuthorityAnswer, AuthorityRequest, Certified, Holder, LIFETIME_DEFAULT, Validity,
};
use holdfast_wire::encryption::DiskKeyRequest;
use holdfast_wire::health::{Finding, Health, Severity};
use holdfast_wire::hosts::{ABSENT_AFTER, Amendment, Host, HostAnswer, HostRequest, Purpose, Reading, Roster, Stage};
use holdfast_wire::level::{Feature, Level};
use holdfast_wire::metadata::{Request, Response};
use holdfast_wire::upgrade::ClusterStatusV2;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long the leader may take to answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The refusal of a host that a roster in a file cannot list.
pub const UNLISTED: &str = "the first host does not know this host; run on a voter: holdfast admin upgrade finalize";

/// The roster and the cluster as they were last seen.
pub struct Registry<'a> {
    pub host_dir: &'a HostDir,
    pub record: Record,
    /// With the administrator's certificate.
    pub file: ClusterFile,
    pub roster: Roster,
    pub view: View,
    /// Whether blocks are missing, if that is known.
    pub lacks_data: Option<bool>,
    /// Whether this registrar is the one that adds and removes servers.
    pub has_duty: bool,
    /// The candidates that did not answer when it last had the duty, and since when.
    pub silent: BTreeMap<u64, Instant>,
    /// When the roster or the cluster was last seen to change.
    pub changed: Instant,
    /// Whether the cluster replaces its signing key when a host departs.
    retires_keys: bool,
    cluster: Cluster,
    /// Where that connection looks for each metadata server. It never changes an address.
    connected: BTreeMap<u64, String>,
    /// Tells this registrar from the others.
    nonce: u64,
    /// `None` while the roster is in the first host's file.
    version: Option<LogIndex>,
    /// When each host of that file last called. Later the leader knows.
    presence: Presence,
}

impl<'a> Registry<'a> {
    pub fn connect(host_dir: &'a HostDir, record: Record, nonce: u64) -> Result<Self> {
        let mut file = host_dir.cluster_file()?;
        layout::prefer_admin_certificate(&mut file);
        Ok(Self {
            host_dir,
            record,
            cluster: Cluster::connect(&file)?,
            connected: file.metadata.iter().map(|at| (at.id, at.address.clone())).collect(),
            file,
            roster: Roster::default(),
            view: View::default(),
            lacks_data: None,
            has_duty: false,
            silent: BTreeMap::new(),
            changed: Instant::now(),
            retires_keys: false,
            nonce,
            version: None,
            presence: Presence::default(),
        })
    }

    /// Whether the cluster file now has another address for a server that this registry knows.
    pub fn has_outdated_address(&self) -> bool {
        let differs = |at: &MetadataAddress| self.connected.get(&at.id).is_some_and(|known| *known != at.address);
        self.host_dir.cluster_file().is_ok_and(|file| file.metadata.iter().any(differs))
    }

    pub fn is_replicated(&self) -> bool {
        self.version.is_some()
    }

    /// Whether this voter's servers, or by their reports any others, refuse plain directories.
    pub async fn wants_encryption(&self) -> bool {
        let record = self.host_dir.record().ok().flatten().unwrap_or_default();
        if servers::read_storage(self.host_dir, &record).is_ok_and(|config| config.encryption.is_some()) {
            return true;
        }
        let Some(own) = record.metadata.map(ServerId) else { return false };
        let is_member = |server| matches!(server, Holder::Storage(id) if self.roster.hosts.get(&id.0).is_some_and(|host| host.stage == Stage::Member));
        let list = AdminRequest::DiskKeys(DiskKeyRequest::List);
        match self.cluster.ask_server(own, list, caller::PROBE_TIMEOUT).await {
            Some(AdminAnswer::Directories(all)) => all.iter().any(|it| it.wants_encryption && is_member(it.server)),
            _ => false,
        }
    }

    /// Whether the roster may lack hosts. The first host's own file has them all.
    pub fn takes_enrolments(&self) -> bool {
        self.is_replicated() || !self.record.is_first
    }

    /// A host's secret as the roster has it.
    pub fn stored(&self, secret: &str) -> String {
        if self.is_replicated() { digest(secret) } else { secret.into() }
    }

    /// The host with this secret.
    pub fn caller(&self, secret: &str) -> Result<(u64, Host)> {
        match members::find(&self.roster, &self.stored(secret)) {
            Some((id, host)) => Ok((id, host.clone())),
            None if self.takes_enrolments() => bail!(Failure::Unknown),
            None => bail!(UNLISTED),
        }
    }

    pub fn host_file(&self) -> ClusterFile {
        let servers = self.view.addresses.iter().map(|(id, at)| MetadataAddress { id: *id, address: at.clone() });
        ClusterFile { cluster: self.file.cluster, tls: layout::client_files(), metadata: servers.collect() }
    }

    pub async fn request(&self, request: Request) -> Result<Response, RequestError> {
        self.cluster.request(request, LEADER_TIMEOUT).await
    }

    pub async fn status(&self) -> Result<ClusterStatusV2> {
        Ok(self.cluster.ask(Request::StatusV2, LEADER_TIMEOUT).await?)
    }

    /// Sends a request that is answered with the roster's version.
    async fn version_after(&self, request: HostRequest) -> Result<LogIndex> {
        match self.request(Request::Hosts(request)).await? {
            Response::Hosts(HostAnswer::Version(version)) => Ok(version),
            Response::Hosts(HostAnswer::Outdated) => bail!(Failure::Busy("the list of hosts has just changed".into())),
            other => Err(other.unexpected().into()),
        }
    }

    /// Reads the roster, and then the cluster.
    pub async fn look(&mut self) -> Result<()> {
        let is_replicated = self.is_replicated() || self.has_level().await?;
        let reading = if is_replicated { self.take_over().await? } else { self.presence.read(self.host_dir)? };
        // The map comes first, or a shard that begins between the two requests would look lost.
        let map = self.cluster.map(LEADER_TIMEOUT).await?;
        let status = self.status().await?;
        let mut view = View::of(&status.status);
        view.note_replicas(&map);
        view.dialled = self.host_dir.cluster_file()?.metadata.into_iter().map(|at| (at.id, at.address)).collect();
        view.note_moves(&reading.roster);
        self.cluster.learn(&view.addresses.iter().map(|(id, at)| (ServerId(*id), at.clone())).collect());
        for (id, address) in &view.addresses {
            self.connected.entry(*id).or_insert_with(|| address.clone());
        }
        view.shards = status.extensions.get()?.unwrap_or_default();
        let in_use = view.shards.ids();
        view.lost = map.service_terms.iter().map(|(shard, _)| shard).filter(|shard| !in_use.contains(shard)).collect();
        let findings = status.extensions.get::<Health>()?.map(|health| health.findings);
        self.lacks_data = findings.as_deref().and_then(lacks_data);
        view.is_half_encrypted = findings.iter().flatten().any(|finding| Code::DirectoryPlain.matches(finding));
        view.prepared = layout::ids(self.host_dir.path())?;
        if reading.roster != self.roster {
            self.changed = Instant::now();
        }
        let ready = std::mem::take(&mut self.view.ready);
        self.view = View { present: reading.present, revoked: reading.revoked, ready, ..view };
        self.roster = reading.roster;
        self.retires_keys = status.level.has(Feature::RetiredKeys);
        self.has_duty = reading.has_duty;
        self.silent.retain(|_, _| reading.has_duty);
        // A candidate behind a firewall must not keep the vote from another host.
        let is_stalled =
            |metadata_id| self.silent.get(&metadata_id).is_some_and(|since| since.elapsed() > ABSENT_AFTER);
        self.view
            .present
            .retain(|id| !self.roster.hosts.get(id).and_then(|host| host.metadata_id).is_some_and(is_stalled));
        self.version = is_replicated.then_some(reading.version);
        self.note_use(&self.roster)
    }

    /// Whether the metadata service can keep the roster. A new cluster gets that level here.
    async fn has_level(&self) -> Result<bool> {
        let status = self.status().await?;
        if status.status.groups_total > 0 {
            return Ok(status.level >= Level::LOWEST);
        }
        match self.request(Request::Hosts(HostRequest::Begin)).await {
            Ok(_) | Err(RequestError::Refused(_)) => Ok(self.status().await?.level >= Level::LOWEST),
            Err(error) => Err(error.into()),
        }
    }

    async fn read(&self) -> Result<Reading> {
        let request = HostRequest::Read { registrar: self.nonce, silent: self.silent.keys().copied().collect() };
        match self.request(Request::Hosts(request)).await? {
            Response::Hosts(HostAnswer::Reading(reading)) => Ok(*reading),
            other => Err(other.unexpected().into()),
        }
    }

    /// Reads the replicated roster, after handing over this host's file. If the first host is lost with its file, the
    /// roster begins empty, and the hosts enrol.
    async fn take_over(&self) -> Result<Reading> {
        let reading = self.read().await?;
        if !roster_file::exists(self.host_dir) {
            let may_have_file = reading.version.0 == 0 && !self.is_replicated() && !self.record.is_first;
            if may_have_file && handover::is_known_to_first(&self.file, &self.record, LEADER_TIMEOUT).await? {
                bail!(Failure::OnlyFirst);
            }
            return Ok(reading);
        }
        let _lock = self.host_dir.lock_own()?;
        let merged = handover::merged(self.host_dir, &self.record, &reading.roster)?;
        self.version_after(HostRequest::Amend(Amendment::between(reading.version, &reading.roster, &merged).into()))
            .await?;
        roster_file::remove(self.host_dir)?;
        tracing::info!("the metadata service now keeps the list of hosts");
        self.read().await
    }

    /// Lets `host leave` undo a cluster without data even while its server is down.
    fn note_use(&self, roster: &Roster) -> Result<()> {
        let marker = self.host_dir.own(host_dir::UNUSED);
        match self.record.is_first && !self.view.is_formed && members::is_unused(roster) {
            true if marker.exists() => Ok(()),
            true => host_dir::write(&marker, &true),
            false => host_dir::remove(&marker),
        }
    }

    /// Stores a changed roster, with the candidates that follow from it. Durable on return.
    pub async fn commit(&mut self, mut roster: Roster) -> Result<()> {
        voters::review(&mut roster, &self.view);
        if roster == self.roster {
            return Ok(());
        }
        self.note_use(&roster)?;
        match self.version {
            Some(version) => {
                let amendment = Amendment::between(version, &self.roster, &roster);
                self.version = Some(self.version_after(HostRequest::Amend(amendment.into())).await?);
            }
            None => roster_file::write(self.host_dir, &roster)?,
        }
        self.roster = roster;
        self.changed = Instant::now();
        Ok(())
    }

    /// Changes one host.
    pub async fn amend(&mut self, id: u64, change: impl FnOnce(&mut Host)) -> Result<()> {
        let mut roster = self.roster.clone();
        change(roster.hosts.get_mut(&id).ok_or(Failure::Unknown)?);
        self.commit(roster).await
    }

    /// Records a host's call, and catches up with the other registrars, so that no host hears an older decision after
    /// a newer one.
    pub async fn hear(&mut self, host: Option<u64>) -> Result<()> {
        match self.version {
            Some(version) if self.version_after(HostRequest::Heard { host }).await? != version => self.look().await?,
            Some(_) => {}
            None => self.presence.hear(host),
        }
        self.view.present.extend(host);
        Ok(())
    }

    /// Gives a host a credential, unless it has a valid one.
    pub async fn issue(&mut self, host: u64, purpose: Purpose) -> Result<()> {
        let Some(version) = self.version else { return Ok(()) };
        self.version_after(HostRequest::Issue { version, host, purpose }).await?;
        self.look().await
    }

    /// Whether a storage node runs. It is `Failure::Busy` in the seconds until the leader notices that it has stopped.
    pub async fn runs(&self, id: u64) -> Result<bool> {
        let Some(node) = self.view.nodes.get(&id).filter(|node| node.is_alive) else { return Ok(false) };
        if !caller::answers(caller::identity(&self.file)?, PeerIdentity { role: Role::Storage, id }, &node.address)
            .await
        {
            bail!(Failure::Busy(format!("storage node {id} counts as up, but does not answer at {}", node.address)));
        }
        Ok(true)
    }

    /// What has become of a departed host's keys. They have ended only once this voter's own files show that.
    pub async fn keys_left(&self, host: u64) -> KeysLeft {
        let Some(roster) = self.version.filter(|_| self.retires_keys) else { return KeysLeft::Valid };
        let record = self.host_dir.record().ok().flatten().unwrap_or_default();
        let Some(own) = record.metadata.map(ServerId) else { return KeysLeft::Ending };
        let request = AdminRequest::Authority(AuthorityRequest::Departure { host, roster });
        match self.cluster.ask_server(own, request, caller::PROBE_TIMEOUT).await {
            Some(AdminAnswer::Authority(AuthorityAnswer::NoKey)) => KeysLeft::Valid,
            Some(AdminAnswer::Authority(AuthorityAnswer::Done)) => {
                let ended =
                    |roots: String| KeysLeft::Ended { unrecorded: retired::read(&roots).vouched.unrecorded.len() };
                admin_keys::followed_roots(self.host_dir, &record).map_or(KeysLeft::Ending, ended)
            }
            Some(_) | None => KeysLeft::Ending,
        }
    }

    /// If the metadata servers cannot sign, the key in ca/ does.
    pub async fn certify(&self, who: PeerIdentity, application: Application) -> Result<Certified> {
        if let Some(certified) = self.cluster.certify(who.into(), application.clone(), LEADER_TIMEOUT).await? {
            return Ok(certified);
        }
        // Without the key in a formed pool, as after a restore, no server could renew the certificate.
        let expires = who.role != Role::Client && !self.view.is_formed;
        let validity = expires.then_some(Validity { issued: 0, lifetime: LIFETIME_DEFAULT, wall: application.wall });
        admin_keys::certify(self.host_dir, who, &application, validity)
    }
}

/// Only a healthy cluster is known to have all its data, because a node that is down reports no damage. A blocked group
/// may have no member that could.
fn lacks_data(findings: &[Finding]) -> Option<bool> {
    let signs = [Code::BlocksDamaged, Code::GroupsNeedRecovery, Code::GroupsBlocked, Code::VolumeBlocked];
    if findings.iter().any(|found| signs.iter().any(|code| code.matches(found))) {
        return Some(true);
    }
    findings.iter().all(|found| found.severity < Severity::Degraded).then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_hosts_data_is_needless_only_in_a_healthy_cluster_and_needed_beside_a_blocked_group() {
        let with = |code: Code| lacks_data(&[code.finding("", "", "")]);
        assert_eq!([Code::Rebuilding, Code::NodeDown].map(with), [Some(false), None]);
        assert_eq!([Code::BlocksDamaged, Code::GroupsBlocked, Code::VolumeBlocked].map(with), [Some(true); 3]);
    }
}
