//! What shard 0's leader knows about hosts besides their rows: when each last called, and which registrar has the duty.
//!
//! The duty only saves work. Two registrars that both think they have it are safe, because the roster has a version and
//! the leader checks each change of the servers.

use crate::api::ticks;
use crate::cluster::Cluster;
use holdfast_types::{ServerId, SessionId};
use holdfast_wire::credential::CredentialId;
use holdfast_wire::hosts::{ABSENT_AFTER, Host, HostList, HostStatus, Reading, Roster, Stage};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A registrar loses its duty after this silence: a pause of 2 s, a probe of 2 s, and some slack.
const DUTY_TICKS: u64 = ticks(Duration::from_secs(6));
/// An agent that runs calls at least this often.
const CALL_TICKS: u64 = ticks(Duration::from_secs(5));

/// All times are ticks.
#[derive(Debug, Default)]
pub(crate) struct HostContacts {
    /// When this server became leader.
    since: u64,
    heard: BTreeMap<u64, u64>,
    /// The registrar with the duty, and when it last asked.
    duty: Option<(u64, u64)>,
    /// The candidates that do not answer that registrar.
    silent: BTreeSet<u64>,
}

impl HostContacts {
    pub(crate) fn since(tick: u64) -> Self {
        Self { since: tick, ..Self::default() }
    }

    pub(crate) fn hear(&mut self, machine: &Cluster, host: Option<u64>, tick: u64) {
        self.heard.extend(host.filter(|id| machine.hosts.all().contains_key(id)).map(|id| (id, tick)));
    }

    fn silence(&self, host: u64, tick: u64) -> u64 {
        tick.saturating_sub(*self.heard.get(&host).unwrap_or(&self.since))
    }

    pub(crate) fn read(&mut self, machine: &Cluster, registrar: u64, silent: BTreeSet<u64>, tick: u64) -> Reading {
        let has_duty = self.duty.is_none_or(|(holder, asked)| holder == registrar || tick > asked + DUTY_TICKS);
        if has_duty {
            self.duty = Some((registrar, tick));
            self.silent = silent;
        }
        let hosts = machine.hosts.all();
        self.heard.retain(|id, _| hosts.contains_key(id));
        let held = hosts.values().flat_map(|host| [host.credential, host.admin]).flatten();
        let credentials = held.chain([CredentialId::CLIENT, CredentialId::ADMIN]);
        Reading {
            version: machine.hosts.version(),
            roster: Roster { hosts: hosts.clone(), ..machine.hosts.head().clone() },
            present: hosts.keys().copied().filter(|id| self.silence(*id, tick) < ticks(ABSENT_AFTER)).collect(),
            revoked: credentials.filter(|id| machine.valid_credential(*id).is_err()).collect(),
            has_duty,
        }
    }

    fn status(&self, machine: &Cluster, (id, host): (&u64, &Host), tick: u64) -> HostStatus {
        let is_silent =
            |metadata_id| self.silent.contains(&metadata_id) && !machine.servers.contains_key(&ServerId(metadata_id));
        HostStatus {
            id: *id,
            host: Host { secret: String::new(), ..host.clone() },
            silent_seconds: self.silence(*id, tick) / ticks(Duration::from_secs(1)),
            is_heard: self.heard.contains_key(id),
            is_candidate_silent: host.metadata_id.is_some_and(is_silent),
        }
    }

    /// The hosts whose servers the cluster has removed, and whose agents still call.
    pub(crate) fn former(&self, machine: &Cluster, tick: u64) -> Vec<HostStatus> {
        let calls = |id| self.heard.get(id).is_some_and(|heard| tick < heard + CALL_TICKS);
        let left = machine.hosts.all().iter().filter(|(_, host)| host.stage == Stage::Left && host.has_servers());
        left.filter(|(id, _)| calls(*id)).map(|one| self.status(machine, one, tick)).collect()
    }

    pub(crate) fn list(&self, machine: &Cluster, tick: u64) -> HostList {
        let listed = machine.hosts.all().iter().filter(|(_, host)| host.stage != Stage::Left);
        let hosts: Vec<_> = listed.map(|one| self.status(machine, one, tick)).collect();
        let was_shared = !hosts.is_empty() && !machine.hosts.head().never_shared;
        let is_shared = was_shared && machine.valid_credential(CredentialId::CLIENT).is_ok();
        let sessions = || machine.describe(|id, _| id == CredentialId::CLIENT, 0).iter().map(|one| one.sessions).sum();
        HostList { hosts, shared_sessions: is_shared.then(sessions), sessions: BTreeMap::new() }
    }
}

/// The host of each live session that was opened with a host's credential.
pub(crate) fn hosts_of_sessions(machine: &Cluster) -> BTreeMap<SessionId, u64> {
    let mut holders = BTreeMap::new();
    for (id, host) in machine.hosts.all() {
        holders.extend([host.credential, host.admin].into_iter().flatten().map(|credential| (credential, *id)));
    }
    let host_of = |session| holders.get(&machine.credentials.owner(session)?.credential).copied();
    machine.live.keys().filter_map(|session| Some((*session, host_of(*session)?))).collect()
}
