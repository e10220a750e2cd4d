//! The replicated registry of credentials, of the sessions that they opened, and of what node plugins may mount.
//!
//! Invariants:
//! * No two valid credentials have the same name.
//! * A valid administrator without an expiry always remains.
//! * Lifetimes count the time in which the metadata service runs. No wall clock is involved.
//!
//! The submodules apply its commands, tell storage nodes what has ended, and keep the clock by which credentials expire.

mod owners;
mod revocations;
pub(crate) mod rights;
pub(super) mod uptime;

use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::revisions::Revision;
use crate::tables::credential::{self as rows, CreatorRow, CredentialRow, OwnerRow, UptimeRow};
use crate::tables::number_at;
use crate::txn::{Txn, decode};
use holdfast_store::{KeyRange, View};
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::credential::{
    CREDENTIALS_MAX, Caller, CredentialId, CredentialState, NewCredential, Operators, Publication, Role, Scope,
};
use holdfast_wire::extensions::Extensions;
use holdfast_wire::level::Level;
use holdfast_wire::metadata::MetadataError;
use holdfast_wire::scheduler;
use owners::Owners;
use std::collections::{BTreeMap, BTreeSet};

/// The revoked and expired credentials that keep their rows, so that a refusal can name them.
const RETIRED_KEPT: usize = 4096;

/// The credentials in shard 0's state.
#[derive(Debug)]
pub(crate) struct Credentials {
    all: BTreeMap<CredentialId, CredentialRow>,
    /// The valid administrators and observers that are not built in.
    operators: BTreeMap<CredentialId, Role>,
    /// The valid credentials that expire, by the uptime at which they do.
    expiries: BTreeSet<(u64, CredentialId)>,
    pub(super) owners: Owners,
    publications: BTreeMap<VolumeId, BTreeMap<String, Publication>>,
    creators: BTreeMap<VolumeId, String>,
    uptime_ms: u64,
}

impl Default for Credentials {
    fn default() -> Self {
        let built_in = |caller: Caller, scope| CredentialRow {
            name: caller.certificate_name(),
            scope,
            standing: CredentialState::Valid,
            created: None,
            expires_ms: None,
            nonce: 0,
            extensions: Extensions::default(),
        };
        let all = [
            (CredentialId::CLIENT, built_in(Caller::Client, Scope::Client)),
            (CredentialId::ADMIN, built_in(Caller::Admin, Scope::Administrator)),
        ];
        let (operators, expiries, owners, publications, creators) = Default::default();
        Self { all: all.into(), operators, expiries, owners, publications, creators, uptime_ms: 0 }
    }
}

impl Credentials {
    pub(super) fn load(view: &dyn View, is_live: impl Fn(SessionId) -> bool) -> Applied<Self> {
        let mut loaded = Self::default();
        for pair in view.range(KeyRange::between(vec![rows::CREDENTIAL], vec![rows::UPTIME + 1])) {
            let (key, value) = pair?;
            let number = || number_at(&key, 0);
            match key[0] {
                rows::CREDENTIAL => loaded.insert(CredentialId(number()), decode(&key, &value)?),
                rows::OWNER => {
                    let session = SessionId(number());
                    loaded.owners.load(session, decode(&key, &value)?, is_live(session));
                }
                rows::PUBLICATION => {
                    let (volume, node) = rows::published_in(&key);
                    loaded.publications.entry(volume).or_default().insert(node, decode(&key, &value)?);
                }
                rows::CREATOR => {
                    drop(loaded.creators.insert(VolumeId(number()), decode::<CreatorRow>(&key, &value)?.0))
                }
                _ => loaded.uptime_ms = decode::<UptimeRow>(&key, &value)?.0,
            }
        }
        Ok(loaded)
    }

    /// Adds a credential in memory, or replaces its row.
    fn insert(&mut self, id: CredentialId, row: CredentialRow) {
        self.remove(id);
        if row.standing == CredentialState::Valid {
            let role = row.scope.role();
            if id.is_issued() && matches!(role, Role::Administrator | Role::Observer) {
                self.operators.insert(id, role);
            }
            self.expiries.extend(row.expires_ms.map(|at| (at, id)));
        }
        self.all.insert(id, row);
    }

    fn remove(&mut self, id: CredentialId) -> Option<CredentialRow> {
        let row = self.all.remove(&id)?;
        self.operators.remove(&id);
        if let Some(at) = row.expires_ms {
            self.expiries.remove(&(at, id));
        }
        Some(row)
    }

    /// A credential, whatever its state.
    pub(crate) fn get(&self, id: CredentialId) -> Option<&CredentialRow> {
        self.all.get(&id)
    }

    /// All credentials, by id.
    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = (CredentialId, &CredentialRow)> {
        self.all.iter().map(|(id, row)| (*id, row))
    }

    /// The valid credentials, by id.
    pub(crate) fn valid(&self) -> impl Iterator<Item = (CredentialId, &CredentialRow)> {
        self.all().filter(|(_, row)| row.standing == CredentialState::Valid)
    }

    /// The newest credential of a name. No other of that name is valid.
    pub(crate) fn named(&self, name: &str) -> Option<(CredentialId, &CredentialRow)> {
        self.all().rfind(|(_, row)| row.name == name)
    }

    /// Who opened a session. `None` if it was opened at feature level 1, or ended long ago.
    pub(crate) fn owner(&self, session: SessionId) -> Option<OwnerRow> {
        self.owners.get(session)
    }

    /// A node's publication of a volume.
    pub(crate) fn publication(&self, volume: VolumeId, node: &str) -> Option<&Publication> {
        self.publications.get(&volume)?.get(node)
    }

    /// Whether a node's plugin created a volume.
    pub(crate) fn is_creator(&self, volume: VolumeId, node: &str) -> bool {
        self.creators.get(&volume).is_some_and(|creator| creator == node)
    }

    /// The volumes that a node's plugin created.
    pub(super) fn created_by<'a>(&'a self, node: &'a str) -> impl Iterator<Item = VolumeId> + 'a {
        self.creators.iter().filter(move |(_, creator)| *creator == node).map(|(volume, _)| *volume)
    }

    /// Whether a scope may know of a volume.
    pub(crate) fn reaches(&self, scope: &Scope, volume: VolumeId) -> bool {
        match scope {
            Scope::Administrator | Scope::Observer | Scope::Provisioner | Scope::Client => true,
            Scope::Node { node } => self.is_creator(volume, node) || self.publication(volume, node).is_some(),
            Scope::Mount { volume: own, .. } => *own == volume,
        }
    }

    /// What storage nodes need to know besides the owners of sessions.
    pub(super) fn operators(&self) -> Operators {
        let built_in = self.all().take_while(|(id, _)| !id.is_issued());
        Operators {
            issued: self.operators.iter().map(|(id, role)| (*id, *role)).collect(),
            revoked: built_in.filter(|(_, row)| row.standing != CredentialState::Valid).map(|(id, _)| id).collect(),
        }
    }

    /// The valid credentials that may administer, the built-in one first.
    pub(crate) fn administrators(&self) -> Vec<CredentialId> {
        self.valid().filter(|(_, row)| row.scope == Scope::Administrator).map(|(id, _)| id).collect()
    }

    /// The recorded uptime.
    pub(super) fn uptime_ms(&self) -> u64 {
        self.uptime_ms
    }

    /// The uptime at which the next credential expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Creates a credential, or finds the one that an earlier attempt created.
    pub(super) fn create(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        new: &NewCredential,
        uptime_ms: u64,
        level: Level,
    ) -> Applied<CredentialId> {
        let NewCredential { name, scope, lifetime_seconds, nonce } = new.clone();
        // A late duplicate must not undo a revocation. The node plugins' issuer draws no nonce.
        let is_spent =
            |row: &CredentialRow| row.name == name && row.nonce == nonce && row.standing != CredentialState::Valid;
        if Revision::FinalRevocations.holds_at(level) && nonce != 0 && self.all().any(|(_, row)| is_spent(row)) {
            return Err(invalid(format!("the credential {name:?} that this request created is no longer valid")));
        }
        if let Some((id, row)) = self.named(&name).filter(|(_, row)| row.standing == CredentialState::Valid) {
            if row.scope == scope && (row.nonce == nonce || scope.role() == Role::Node) {
                return Ok(id);
            }
            return Err(invalid(format!("a credential {name:?} exists; choose another name, or revoke it first")));
        }
        if self.valid().count() >= CREDENTIALS_MAX {
            return Err(invalid(format!("a cluster has at most {CREDENTIALS_MAX} credentials; revoke unused ones")));
        }
        self.set_uptime(txn, uptime_ms);
        let id = CredentialId::issued(context.index, &scope);
        let expires_ms = lifetime_seconds.map(|seconds| self.uptime_ms.saturating_add(seconds.saturating_mul(1000)));
        let standing = CredentialState::Valid;
        let created = Some(context.stamp);
        let extensions = Extensions::default();
        let row = CredentialRow { name, scope, standing, created, expires_ms, nonce, extensions };
        txn.put(rows::key(id), &row);
        self.insert(id, row);
        Ok(id)
    }

    /// Replaces the scheduler's credential with one whose nonce is this term. Returns the previous one.
    pub(super) fn appoint_scheduler(&mut self, txn: &mut Txn<'_>, context: &Context<'_>) -> Option<CredentialId> {
        let previous = self.named(scheduler::CREDENTIAL).map(|(id, _)| id);
        if let Some(id) = previous {
            self.remove(id);
            txn.remove(rows::key(id));
        }
        let row = CredentialRow {
            name: scheduler::CREDENTIAL.into(),
            scope: Scope::Administrator,
            standing: CredentialState::Valid,
            created: Some(context.stamp),
            expires_ms: None,
            nonce: context.term.0.into(),
            extensions: Extensions::default(),
        };
        let id = CredentialId::issued(context.index, &row.scope);
        txn.put(rows::key(id), &row);
        self.insert(id, row);
        previous
    }

    /// Revokes a credential. Returns its id if it was valid.
    pub(super) fn revoke(&mut self, txn: &mut Txn<'_>, name: &str) -> Applied<Option<CredentialId>> {
        let Some((id, row)) = self.named(name) else {
            return Err(invalid(match name.split_once('-') {
                Some((server @ ("metadata" | "storage"), id)) if id.parse::<u64>().is_ok() => {
                    format!("removing a server revokes its certificate; run: holdfast admin {server} remove {id}")
                }
                Some(_) | None => format!("there is no credential {name:?}; see `holdfast admin credential list`"),
            }));
        };
        if row.standing != CredentialState::Valid {
            return Ok(None);
        }
        if !self.withdraw(txn, id) {
            return Err(invalid(format!(
                "{name:?} is the last administrator that does not expire. Create another first: holdfast admin \
                 credential create NAME --role administrator --out DIR"
            )));
        }
        Ok(Some(id))
    }

    /// Revokes a valid credential, unless it is the last administrator. Returns whether it did.
    pub(super) fn withdraw(&mut self, txn: &mut Txn<'_>, id: CredentialId) -> bool {
        let remains = |(other, row): (CredentialId, &CredentialRow)| {
            other != id
                && row.scope == Scope::Administrator
                && row.expires_ms.is_none()
                && row.name != scheduler::CREDENTIAL
        };
        let may_go =
            self.get(id).is_some_and(|row| row.standing == CredentialState::Valid) && self.valid().any(remains);
        if may_go {
            self.retire(txn, id, CredentialState::Revoked);
        }
        may_go
    }

    /// Advances the uptime, and returns the credentials that expire with that.
    pub(super) fn age(&mut self, txn: &mut Txn<'_>, uptime_ms: u64) -> Vec<CredentialId> {
        self.set_uptime(txn, uptime_ms);
        let over = self.valid().filter(|(_, row)| row.expires_ms.is_some_and(|at| at <= self.uptime_ms));
        let over: Vec<CredentialId> = over.map(|(id, _)| id).collect();
        for id in &over {
            self.retire(txn, *id, CredentialState::Expired);
        }
        over
    }

    /// Records a leader's reading of the uptime.
    pub(super) fn set_uptime(&mut self, txn: &mut Txn<'_>, uptime_ms: u64) {
        self.uptime_ms = self.uptime_ms.max(uptime_ms);
        txn.put(vec![rows::UPTIME], &UptimeRow(self.uptime_ms));
    }

    fn retire(&mut self, txn: &mut Txn<'_>, id: CredentialId, standing: CredentialState) {
        // A built-in credential is valid without a row, so its row stays.
        let retired = || self.all().filter(|(id, row)| id.is_issued() && row.standing != CredentialState::Valid);
        let oldest = retired().next().map(|(id, _)| id).filter(|_| retired().count() >= RETIRED_KEPT);
        if let Some(oldest) = oldest {
            self.remove(oldest);
            txn.remove(rows::key(oldest));
        }
        if let Some(mut row) = self.remove(id) {
            row.standing = standing;
            txn.put(rows::key(id), &row);
            self.insert(id, row);
        }
    }

    /// Replaces or removes a node's publication of a volume.
    pub(super) fn publish(&mut self, txn: &mut Txn<'_>, volume: VolumeId, node: &str, new: Option<&Publication>) {
        if let Some(publication) = new {
            txn.put(rows::publication(volume, node), publication);
            self.publications.entry(volume).or_default().insert(node.into(), publication.clone());
        } else if self.publications.get_mut(&volume).and_then(|nodes| nodes.remove(node)).is_some() {
            txn.remove(rows::publication(volume, node));
        }
    }

    /// Records that a node's plugin has created a volume.
    pub(super) fn set_creator(&mut self, txn: &mut Txn<'_>, volume: VolumeId, node: &str) {
        txn.put(rows::creator(volume), &CreatorRow(node.into()));
        self.creators.insert(volume, node.into());
    }

    /// Turns the rights to a volume into the same rights to its copy.
    pub(super) fn hand_over(&mut self, txn: &mut Txn<'_>, volume: VolumeId, copy: VolumeId) {
        for (id, row) in &mut self.all {
            if let Scope::Mount { volume: own, .. } = &mut row.scope
                && *own == volume
            {
                *own = copy;
                txn.put(rows::key(*id), row);
            }
        }
        self.forget_volume(txn, copy);
        for (node, publication) in self.publications.get(&volume).cloned().unwrap_or_default() {
            self.publish(txn, copy, &node, Some(&publication));
        }
        if let Some(node) = self.creators.get(&volume).cloned() {
            self.set_creator(txn, copy, &node);
        }
        self.forget_volume(txn, volume);
    }

    /// Drops the rows about a volume that is gone.
    pub(super) fn forget_volume(&mut self, txn: &mut Txn<'_>, volume: VolumeId) {
        for node in self.publications.remove(&volume).unwrap_or_default().keys() {
            txn.remove(rows::publication(volume, node));
        }
        if self.creators.remove(&volume).is_some() {
            txn.remove(rows::creator(volume));
        }
    }
}

fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
