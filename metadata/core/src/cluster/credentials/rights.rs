//! Applies the commands about credentials, and decides which sessions a credential may open.
//!
//! Invariant: a live session's credential is valid and may have its volume with its access, or the session is a
//! browser whose parent's may. The command that takes such a right away fences the sessions.

use crate::cluster::Cluster;
use crate::cluster::attempts::{self, move_rules, standby_rules};
use crate::cluster::map::deltas::Change;
use crate::cluster::parameters::{NewSession, NewVolume};
use crate::cluster::snapshots::browsers;
use crate::command::AccessCommand;
use crate::error::{Applied, Fail};
use crate::machine::Context;
use crate::session_table::{InVolume, SessionTable};
use crate::tables::credential::{CredentialRow, OwnerRow};
use crate::txn::Txn;
use holdfast_types::{MapVersion, SessionId, ShardId, VolumeId};
use holdfast_wire::credential::{
    Credential, CredentialId, CredentialState, MapAccess, NODE_VOLUMES_MAX, Role, SESSIONS_MAX, Scope,
};
use holdfast_wire::deletion::INLINE_LABEL;
use holdfast_wire::map::{MapUpdate, SessionGrant};
use holdfast_wire::metadata::{ClientRecord, MetadataError, Response};
use holdfast_wire::permission::denial;
use std::collections::BTreeMap;

/// The most credentials in one answer.
const LISTED_MAX: usize = 1000;

/// A refusal for lack of a right.
pub(crate) fn denied(why: impl std::fmt::Display) -> MetadataError {
    MetadataError::Denied { reason: denial(why) }
}

impl Cluster {
    /// A credential that is valid.
    pub(crate) fn valid_credential(&self, id: CredentialId) -> Result<&CredentialRow, MetadataError> {
        let Some(row) = self.credentials.get(id) else {
            return Err(denied("the cluster has no credential for this certificate; ask an administrator for one"));
        };
        let what = match row.standing {
            CredentialState::Valid => return Ok(row),
            CredentialState::Revoked => "was revoked",
            CredentialState::Expired => "has expired",
        };
        Err(denied(format_args!("credential {:?} {what}; ask an administrator for a new one", row.name)))
    }

    /// Checks that a credential may have a session on a volume. `volume` is `None` if there is no such volume, which a
    /// restricted credential cannot tell from another's volume.
    pub(crate) fn may_mount(
        &self,
        id: CredentialId,
        volume: Option<VolumeId>,
        client: &ClientRecord,
        read_only: bool,
    ) -> Result<(), MetadataError> {
        let CredentialRow { name, scope, .. } = self.valid_credential(id)?;
        let volume = volume.map(|volume| standby_rules::rights_of(self, volume));
        let refuse = |why: &str| Err(denied(format_args!("credential {name:?} {why}")));
        match scope {
            Scope::Administrator | Scope::Provisioner | Scope::Client => Ok(()),
            Scope::Observer => refuse("has the role observer; mounting needs the role mount"),
            Scope::Mount { volume: own, .. } if volume != Some(*own) => {
                match self.volumes.get(own).filter(|row| !row.deleting) {
                    Some(row) => refuse(&format!(
                        "may mount only volume {:?}; this needs the role mount for the other volume",
                        row.record.name
                    )),
                    None => refuse("is for a volume that was deleted"),
                }
            }
            Scope::Mount { read_only: false, .. } => Ok(()),
            Scope::Mount { .. } if !read_only => {
                refuse("may only read; writing needs the role mount with write access")
            }
            // Either would end or lock out a writer, which this credential could not have mounted.
            Scope::Mount { .. } if client.exclusive || client.instance_generation.0 > 0 => {
                refuse("may only read; `exclusive` and `generation` need the role mount with write access")
            }
            Scope::Mount { .. } => Ok(()),
            Scope::Node { node } if volume.is_some_and(|volume| self.credentials.is_creator(volume, node)) => Ok(()),
            Scope::Node { node } => match volume.and_then(|volume| self.credentials.publication(volume, node)) {
                None => refuse("may mount only the volumes that are published to its node"),
                Some(given) if given.read_only && !read_only => refuse("has this volume published for reading only"),
                Some(given) if client.instance != given.instance || client.instance_generation > given.generation => {
                    refuse(&format!(
                        "may mount only as instance {:?}, generation {}",
                        given.instance, given.generation.0
                    ))
                }
                Some(_) => Ok(()),
            },
        }
    }

    /// Applies a command about credentials.
    pub(crate) fn apply_access(
        &mut self,
        txn: &mut Txn<'_>,
        context: &mut Context<'_>,
        command: &AccessCommand,
        shard: ShardId,
    ) -> Applied<Response> {
        match command {
            AccessCommand::OpenSession { by, volume, client, read_only, nonce } => {
                let new = NewSession { volume, client, read_only: *read_only, nonce: *nonce };
                return self.open_owned(txn, context, *by, new);
            }
            AccessCommand::OpenBrowser { by, browse, nonce } => {
                return browsers::open(self, txn, context, *by, *browse, *nonce);
            }
            AccessCommand::CreateNodeVolume { by, name, limits, open, labels } => {
                let Scope::Node { node } = self.valid_credential(*by).map_err(Fail::Refused)?.scope.clone() else {
                    return Err(Fail::Broken("only a node plugin owns volumes".into()));
                };
                if self.credentials.created_by(&node).count() >= NODE_VOLUMES_MAX {
                    return Err(invalid(format!("a node has at most {NODE_VOLUMES_MAX} volumes of its own")));
                }
                let new = NewVolume { name, limits: *limits, open: *open, labels };
                let created = self.create_volume(txn, new, self.formed(), shard)?;
                self.credentials.set_creator(txn, shard.volume(self.settings.volume_newest), &node);
                return Ok(created);
            }
            AccessCommand::Create { by, new, uptime_ms } => {
                self.valid_credential(*by).map_err(Fail::Refused)?;
                if let Scope::Mount { volume, .. } = new.scope {
                    self.require_volume(volume)?;
                }
                let level = self.level();
                let id = self.credentials.create(txn, context, new, *uptime_ms, level)?;
                if matches!(new.scope.role(), Role::Administrator | Role::Observer) {
                    self.note_revocation(context);
                    self.publish(txn, context, Change::default());
                }
                return Ok(Response::Credentials(self.describe(|other, _| other == id, *uptime_ms)));
            }
            AccessCommand::Revoke { by, name } => {
                self.valid_credential(*by).map_err(Fail::Refused)?;
                if let Some(id) = self.credentials.revoke(txn, name)? {
                    self.fence_retired(txn, context, &[id]);
                }
            }
            AccessCommand::Age { uptime_ms } => {
                let expired = self.credentials.age(txn, *uptime_ms);
                if !expired.is_empty() {
                    self.fence_retired(txn, context, &expired);
                }
                return Ok(Response::Credentials(self.describe(|id, _| expired.contains(&id), *uptime_ms)));
            }
            AccessCommand::SetPublication { volume, node, publication, if_label } => {
                if publication.is_some() {
                    self.require_volume(*volume)?;
                }
                let label = |key: &str| self.volumes.get(volume).and_then(|row| row.labels.get(key));
                if if_label.as_ref().is_some_and(|(key, value)| label(key) != Some(value)) {
                    return Ok(Response::Done);
                }
                if publication.is_some() && label(INLINE_LABEL) == Some(node) {
                    self.credentials.set_creator(txn, *volume, node);
                }
                self.credentials.publish(txn, *volume, node, publication.as_ref());
                let scope = Scope::Node { node: node.clone() };
                let loses = |owner: &OwnerRow| {
                    let keeps = publication.as_ref().is_some_and(|given| owner.read_only || !given.read_only);
                    let is_nodes = self.credentials.get(owner.credential).is_some_and(|row| row.scope == scope);
                    standby_rules::rights_of(self, owner.volume) == *volume
                        && is_nodes
                        && !keeps
                        && !self.credentials.is_creator(*volume, node)
                };
                let lost: Vec<SessionId> = self.owned().filter(|(_, owner)| loses(owner)).map(|(id, _)| id).collect();
                self.fence(txn, context, &lost);
            }
            AccessCommand::Bind { session, credential } => {
                if self.valid_credential(*credential).is_ok() {
                    self.bind(txn, *session, *credential);
                }
            }
        }
        Ok(Response::Done)
    }

    fn require_volume(&self, volume: VolumeId) -> Applied<()> {
        match self.volumes.get(&volume).filter(|row| !row.deleting) {
            Some(_) => Ok(()),
            None => Err(Fail::Refused(MetadataError::NoVolume { name: format!("of id {}", volume.0) })),
        }
    }

    /// Whether a live session was opened by release 0.1.0, which recorded no owner.
    pub(crate) fn lacks_owner(&self, session: SessionId) -> bool {
        self.credentials.owner(session).is_none() && self.live.contains_key(&session)
    }

    /// The live sessions that have an owner.
    fn owned(&self) -> impl Iterator<Item = (SessionId, OwnerRow)> + '_ {
        self.live.keys().filter_map(|session| Some((*session, self.credentials.owner(*session)?)))
    }

    fn open_owned(
        &mut self,
        txn: &mut Txn<'_>,
        context: &Context<'_>,
        by: CredentialId,
        new: NewSession<'_>,
    ) -> Applied<Response> {
        let NewSession { volume, client, read_only, nonce } = new;
        let asked = self.mountable(volume).map(|record| record.id);
        self.may_mount(by, asked, client, read_only).map_err(Fail::Refused)?;
        let volume = &standby_rules::resolve(self, volume, read_only)?;
        let id = self.mountable(volume).map(|record| record.id);
        if let Some(id) = id {
            let is_outside_writer = attempts::admit(self, by, id, client)?;
            if !is_outside_writer {
                move_rules::require_open(self, context, id)?;
            }
        }
        let earlier = id.and_then(|id| self.live.of(id).find(|(_, row)| row.nonce == nonce));
        match earlier.map(|(session, _)| self.credentials.owner(session)) {
            Some(owner) if owner.map_or(by.is_issued(), |owner| owner.credential != by) => {
                return Err(Fail::Refused(denied("this nonce has opened a session of another credential")));
            }
            None if by.is_issued() && self.credentials.owners.has_at_least(by, SESSIONS_MAX) => {
                let reason =
                    format!("a credential has at most {SESSIONS_MAX} sessions; create another for more mounts");
                return Err(invalid(reason));
            }
            Some(_) | None => {}
        }
        let opened = self.open_session(txn, context, NewSession { volume, ..new })?;
        if let Response::SessionOpened { session, volume, .. } = &opened {
            self.bind(txn, *session, by);
            if !read_only {
                move_rules::note_writer(self, txn, volume.id, *session);
            }
        }
        Ok(opened)
    }

    pub(crate) fn bind(&mut self, txn: &mut Txn<'_>, session: SessionId, credential: CredentialId) {
        if let Some(SessionGrant { volume, read_only }) = self.live.get(&session).map(|row| row.grant) {
            self.credentials.owners.bind(txn, session, OwnerRow { credential, volume, read_only }, self.live.len());
        }
    }

    /// Fences the sessions of credentials that are no longer valid, and tells the storage nodes.
    pub(crate) fn fence_retired(&mut self, txn: &mut Txn<'_>, context: &mut Context<'_>, retired: &[CredentialId]) {
        self.note_revocation(context);
        if retired.contains(&CredentialId::CLIENT) {
            // A session from before the upgrade that has not renewed since counts as that credential's.
            for session in self.live.keys().copied().collect::<Vec<_>>() {
                self.bind(txn, session, CredentialId::CLIENT);
            }
        }
        let lost = self.owned().filter(|(_, owner)| retired.contains(&owner.credential));
        let lost: Vec<SessionId> = lost.map(|(session, _)| session).collect();
        if lost.is_empty() {
            self.publish(txn, context, Change::default());
        } else {
            self.fence(txn, context, &lost);
        }
    }

    /// `Done` if this replica refuses a credential, and none of shard 1's `sessions` is that credential's.
    pub(crate) fn is_released<T: InVolume>(
        &self,
        name: &str,
        sessions: &SessionTable<T>,
    ) -> Result<Response, MetadataError> {
        let is_idle =
            |id| sessions.keys().all(|at| self.credentials.owner(*at).is_none_or(|owner| owner.credential != id));
        match self.credentials.named(name) {
            Some((id, row)) if row.standing != CredentialState::Valid && is_idle(id) => Ok(Response::Done),
            Some(_) | None => {
                Err(MetadataError::Unavailable { reason: "the credential's sessions are not released yet".into() })
            }
        }
    }

    /// The first page of the credentials that `is_wanted` selects.
    pub(crate) fn describe(
        &self,
        is_wanted: impl Fn(CredentialId, &CredentialRow) -> bool,
        uptime_ms: u64,
    ) -> Vec<Credential> {
        let mut sessions: BTreeMap<CredentialId, u32> = BTreeMap::new();
        for session in self.live.keys() {
            let owner = self.credentials.owner(*session).map_or(CredentialId::CLIENT, |owner| owner.credential);
            *sessions.entry(owner).or_default() += 1;
        }
        let wanted = self.credentials.all().filter(|(id, row)| is_wanted(*id, row));
        let describe = |(id, row): (CredentialId, &CredentialRow)| {
            let expires_ms = row.expires_ms.filter(|_| row.standing == CredentialState::Valid);
            Credential {
                id,
                name: row.name.clone(),
                scope: row.scope.clone(),
                standing: row.standing,
                created: row.created,
                seconds_left: expires_ms.map(|at| at.saturating_sub(uptime_ms).div_ceil(1000)),
                sessions: sessions.get(&id).copied().unwrap_or(0),
                extensions: row.extensions.clone(),
            }
        };
        wanted.take(LISTED_MAX).map(describe).collect()
    }

    /// What a storage node must know about credentials and families when it applies an update of the map.
    pub(crate) fn access_for(&self, update: &MapUpdate) -> MapAccess {
        let sessions: Vec<SessionId> = match update {
            MapUpdate::Unchanged => return MapAccess::default(),
            MapUpdate::Full(map) => map.sessions.keys().copied().collect(),
            MapUpdate::Delta(delta) => delta.sessions_opened.iter().map(|(session, _)| *session).collect(),
        };
        let owner = |session| Some((session, self.credentials.owner(session)?.credential));
        let since = if let MapUpdate::Delta(delta) = update { delta.from } else { MapVersion(0) };
        let families = self.families.changed_since(since).cloned().collect();
        MapAccess {
            owners: sessions.into_iter().filter_map(owner).collect(),
            operators: self.credentials.operators(),
            families,
        }
    }
}

fn invalid(reason: String) -> Fail {
    Fail::Refused(MetadataError::Invalid { reason })
}
