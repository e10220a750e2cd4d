//! Decides whether a caller may make a request: first by its role, then by what the request names.
//!
//! Both steps read this server's replica of shard 0. What that has not applied yet is answered with `Unavailable`, so a
//! lagging replica never admits more than it knows of. `AwaitRevocation` tells when shard 1 has caught up.

use crate::cluster::Cluster;
use crate::cluster::credentials::rights::denied;
use crate::cluster::hosts::keys::is_removed_server;
use crate::cluster::schedules::scheduling::scheduler;
use crate::cluster::snapshots;
use crate::replica::Replica;
use crate::requests::check_request;
use crate::tables::credential::{CredentialRow, OwnerRow};
use holdfast_types::{SessionId, VolumeId};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::authority::{AuthorityRequest, Holder};
use holdfast_wire::browsing;
use holdfast_wire::credential::{Caller, CredentialId, Role, Scope};
use holdfast_wire::deletion::INLINE_LABEL;
use holdfast_wire::end_reason::EndReason;
use holdfast_wire::metadata::{ClientRecord, Envelope, MetadataError, Request};
use holdfast_wire::namespace::{Mutation, NamespaceError};
use holdfast_wire::open::Access;
use holdfast_wire::permission::{Roles, denial, lacks_role};
use holdfast_wire::rates::Rates;
use holdfast_wire::schedule::Schedule;
use holdfast_wire::scheduler::ScheduleRequest;
use holdfast_wire::snapshot::SnapshotRequest;
use holdfast_wire::volume::{Labels, VolumeRecord};

/// Whether a server was removed, which revokes its certificate.
pub(crate) fn is_removed(cluster: &Cluster, caller: Caller) -> bool {
    match caller {
        Caller::Server(id) => is_removed_server(cluster, id),
        Caller::Storage(id) => cluster.is_gone(id),
        Caller::Client | Caller::Admin | Caller::Issued(_) => false,
    }
}

/// Checks a request to a shard. `unable` is the reason why this server cannot take any, if there is one.
pub(crate) fn admit(
    cluster: &Replica<Cluster>,
    from: Caller,
    envelope: &mut Envelope,
    unable: Option<MetadataError>,
) -> Result<(), MetadataError> {
    let request = &envelope.request;
    match check_role(cluster, from, <&'static str>::from(request), request.route().roles) {
        // A follower that is cut off may never learn of the credential, so it sends the caller on.
        Err(unknown @ MetadataError::Unavailable { .. }) => return Err(unable.unwrap_or(unknown)),
        other => other?,
    }
    check_request(envelope.shard, request).map_err(|reason| MetadataError::Invalid { reason })?;
    unable.map_or_else(|| check_scope(cluster, from, envelope), Err)
}

/// Checks that a caller's certificate is valid and has one of the roles. Any server can do that, without a quorum.
pub(crate) fn check_role(
    cluster: &Replica<Cluster>,
    from: Caller,
    action: &str,
    roles: Roles,
) -> Result<(), MetadataError> {
    let (role, name) = match from.credential() {
        Some(id) if !id.is_bearer() && id.created_at() > cluster.applied_index() => {
            return Err(not_yet("the credential"));
        }
        Some(id) => cluster.machine.valid_credential(id).map(|row| (row.scope.role(), Some(&row.name)))?,
        None if is_removed(&cluster.machine, from) => {
            let name = from.certificate_name();
            return Err(denied(format_args!("{name} was removed from the cluster, which revoked its certificate")));
        }
        None if matches!(from, Caller::Server(_)) => (Role::Metadata, None),
        None => (Role::Storage, None),
    };
    if roles.has(role) {
        return Ok(());
    }
    let name = name.cloned().unwrap_or_else(|| from.certificate_name());
    let reason = format!("{}, and credential {name:?} has the role {}", lacks_role(action, roles), role.name());
    Err(MetadataError::Denied { reason })
}

/// Checks a request about this server itself.
pub(crate) fn check_admin(
    cluster: &Replica<Cluster>,
    from: Caller,
    request: &AdminRequest,
) -> Result<(), MetadataError> {
    let check = |roles| check_role(cluster, from, request.action(), roles);
    match request {
        AdminRequest::Authority(AuthorityRequest::Join(_))
            if from.credential().is_some_and(CredentialId::is_bearer) =>
        {
            Ok(())
        }
        AdminRequest::Authority(AuthorityRequest::Issue { holder, .. }) => {
            check(request.roles())?;
            let id = if let Holder::Client(id) = holder { Some(CredentialId(*id)) } else { None };
            match id.filter(|id| id.is_issued()) {
                Some(id) if id.created_at() > cluster.applied_index() => Err(not_yet("the credential")),
                Some(id) if cluster.machine.valid_credential(id)?.scope.role() == Role::Node => Ok(()),
                Some(_) | None => check(Roles::ADMINISTER),
            }
        }
        _ => check(request.roles()),
    }
}

/// A refusal in the form on which its receiver acts: a mount ends its session, and a storage node exits.
pub(crate) fn as_understood(cluster: &Cluster, from: Caller, envelope: &Envelope, reason: String) -> MetadataError {
    match (from, from.credential()) {
        (Caller::Storage(node), _) if is_removed(cluster, from) => MetadataError::Invalid {
            reason: denial(format_args!("storage node {} was removed from the cluster; use a new id", node.0)),
        },
        (_, Some(id)) if envelope.session != SessionId::NONE && cluster.valid_credential(id).is_err() => {
            MetadataError::SessionEnded { reason: EndReason::Denied(reason) }
        }
        _ => MetadataError::Denied { reason },
    }
}

/// The text for the audit, if a read-only credential tries to write. Shard 1 refuses that, in the session's order.
pub(crate) fn read_only_refusal(cluster: &Cluster, from: Caller, envelope: &Envelope) -> Option<String> {
    let Caller::Issued(_) = from else { return None };
    let Request::Mutate(mutation) = &envelope.request else { return None };
    let is_refused = !mutation.is_harmless() && cluster.credentials.owner(envelope.session)?.read_only;
    is_refused.then(|| denial("a change needs the role mount with write access"))
}

fn not_yet(what: &str) -> MetadataError {
    MetadataError::Unavailable { reason: format!("{what} is not known here yet; try again") }
}

/// Checks what a request names, on the leader of its shard and after [`check_role`]. Where the request repeats what
/// shard 0 has decided, it gets shard 0's version.
fn check_scope(cluster: &Replica<Cluster>, from: Caller, envelope: &mut Envelope) -> Result<(), MetadataError> {
    let machine = &cluster.machine;
    let session = envelope.session;
    let is_node = |node| match from {
        Caller::Storage(own) if own != node => Err(denied("a storage node may speak only for itself")),
        _ => Ok(()),
    };
    let door = Door { cluster, from, row: from.credential().and_then(|id| machine.credentials.get(id)) };
    let id_of = |name: &str| machine.volume_named(name).map(|record| record.id);
    match &mut envelope.request {
        Request::Heartbeat(heartbeat) | Request::HeartbeatV2 { heartbeat, .. } => is_node(heartbeat.node),
        Request::Evict { reporter, .. } => is_node(reporter.node),
        Request::ReportGone { reporter: node, .. }
        | Request::ReportUnresponsive { reporter: node, .. }
        | Request::LeaveViews { node } => is_node(*node),
        Request::OpenSession { volume, client, read_only, .. } => {
            door.require_current()?;
            from.credential().map_or(Ok(()), |id| machine.may_mount(id, id_of(volume), client, *read_only))
        }
        Request::Browse(request) => door.require_current().and_then(|()| door.session(request.parent())).map(drop),
        Request::Attach { volume, client, read_only } => door.attach(session, volume, client, read_only),
        Request::Resume(resume) | Request::ResumeV2(resume, _) => {
            door.attach(session, &mut resume.volume, &resume.client, &mut resume.read_only)?;
            door.keep_to_reading(session, &mut resume.claim.open);
            match machine.credentials.owner(resume.claim.previous) {
                Some(owner) if !from.owns(Some(owner.credential)) => Err(door.foreign(resume.claim.previous)),
                // Shard 1 checks that the earlier session was on the same volume.
                Some(_) | None => Ok(()),
            }
        }
        Request::EndPredecessor(predecessor) => {
            door.session(session)?;
            if from.owns(machine.credentials.owner(predecessor.session).map(|owner| owner.credential)) {
                return Ok(());
            }
            // A denial would end the sender's session, and a host may well have changed its credential.
            Err(MetadataError::Invalid { reason: "the session has ended, or is another credential's".into() })
        }
        Request::ReleaseVolume { open, .. } => {
            door.keep_to_reading(session, open);
            door.session(session).map(drop)
        }
        Request::Mutate(Mutation::Open { access: Access::Write, .. }) if door.is_reader(session) => {
            door.session(session)?;
            // It would come with a delegation.
            Err(NamespaceError::ReadOnly.into())
        }
        Request::Detach | Request::Renew { .. } | Request::ReportUses(_) | Request::Query(_) | Request::Mutate(_) => {
            door.session(session).map(drop)
        }
        Request::DescribeVolume { name } => door.keeps_off_internal(name).and_then(|()| door.sees(|| id_of(name))),
        Request::CreateVolume { name, labels, .. }
        | Request::CreateReplicated { name, labels, .. }
        | Request::CreateInPool { name, labels, .. } => {
            door.keeps_off_internal(name).and_then(|()| door.keeps_inline(labels)).and_then(|()| door.acts_on(labels))
        }
        Request::DeleteVolume { name, seen } => door.deletes(name, seen),
        Request::LabelVolume { volume, labels, .. } => {
            door.manages(|| Ok(*volume)).and_then(|()| door.keeps_inline(labels)).and_then(|()| door.acts_on(labels))
        }
        Request::Snapshot(request) => match &**request {
            SnapshotRequest::Clone { labels, .. } => door.acts_on(labels),
            // Every role that may send the others reaches all that they can name.
            _ => Ok(()),
        },
        Request::Schedule(request) => door.asks_about_schedules(request),
        Request::RaiseGeneration { volume, .. } => door.manages(|| Ok(*volume)),
        Request::CreateCredential(new) => door.manages_credential(new.scope.role()),
        Request::RevokeCredential { name } | Request::AwaitRevocation { name } => {
            door.require_current()?;
            match machine.credentials.named(name) {
                Some((id, _)) if from.credential() == Some(id) => {
                    let reason = format!("credential {name:?} cannot revoke itself; use another administrator's");
                    Err(MetadataError::Invalid { reason })
                }
                Some((_, row)) => door.manages_credential(row.scope.role()),
                None => Ok(()),
            }
        }
        // `crate::screen` and shard 0's leader leave out what the caller may not see.
        Request::GetMap { .. }
        | Request::Status
        | Request::StatusV2
        | Request::ListVolumes
        | Request::DescribeVolumes { .. }
        | Request::ListCredentials { .. } => Ok(()),
        // Shard 0's leader checks that the sender is the group's primary.
        Request::Promote { .. } => Ok(()),
        // Every role that may send these reaches all that they can name.
        Request::PublishVolume { .. }
        | Request::LimitVolume { .. }
        | Request::SetOpenPolicy { .. }
        | Request::GetMapV2 { .. }
        | Request::FenceSession { .. }
        | Request::EndSession { .. }
        | Request::BindSession { .. }
        | Request::LeadVolumes { .. }
        | Request::ServerArrived { .. }
        | Request::AddServer { .. }
        | Request::AddToShard(_)
        | Request::RemoveServer { .. }
        | Request::AbandonShard { .. }
        | Request::Hosts(_)
        | Request::PlaceStorage { .. }
        | Request::RecoverGroups { .. }
        | Request::RaiseLevel { .. }
        | Request::ListDeleted { .. }
        | Request::UndeleteVolume { .. }
        | Request::PurgeVolume { .. }
        | Request::SetRetention { .. }
        | Request::InspectInodes { .. }
        | Request::InspectVersions { .. }
        | Request::ListHolders { .. }
        | Request::ListLocks { .. }
        | Request::Move(_)
        | Request::Loss(_)
        | Request::ListResumable => Ok(()),
    }
}

/// A caller, and the state that it is checked against.
struct Door<'a> {
    cluster: &'a Replica<Cluster>,
    from: Caller,
    /// `None` for a server.
    row: Option<&'a CredentialRow>,
}

impl Door<'_> {
    fn name(&self) -> &str {
        self.row.map_or("", |row| &row.name)
    }

    /// Keeps a new leader of shard 0 from judging an issued credential by an old state.
    fn require_current(&self) -> Result<(), MetadataError> {
        let is_behind = self.cluster.is_leader() && !self.cluster.is_ready_to_lead();
        if is_behind && matches!(self.from, Caller::Issued(_)) { Err(not_yet("the newest state")) } else { Ok(()) }
    }

    fn foreign(&self, session: SessionId) -> MetadataError {
        denied(format_args!("session {} was not opened by credential {:?}", session.0, self.name()))
    }

    /// Checks that the caller opened a session, and returns the record of that if there is one.
    fn session(&self, session: SessionId) -> Result<Option<OwnerRow>, MetadataError> {
        let machine = &self.cluster.machine;
        let owner = machine.credentials.owner(session);
        if session == SessionId::NONE || session.is_service() {
            // Shard 1 refuses these as invalid.
            Ok(None)
        } else if session > machine.settings.session_newest {
            Err(not_yet("the session"))
        } else if self.from.owns(owner.map(|owner| owner.credential)) {
            Ok(owner)
        } else if owner.is_some() || machine.live.contains_key(&session) {
            Err(self.foreign(session))
        } else {
            Err(MetadataError::SessionEnded { reason: EndReason::Other("over for long".into()) })
        }
    }

    fn is_reader(&self, session: SessionId) -> bool {
        matches!(self.from, Caller::Issued(_))
            && self.cluster.machine.credentials.owner(session).is_some_and(|owner| owner.read_only)
    }

    fn keep_to_reading<T>(&self, session: SessionId, open: &mut [(T, Access)]) {
        if self.is_reader(session) {
            for (_, access) in open {
                *access = Access::Read;
            }
        }
    }

    /// Checks that a session attaches as it was opened. The volume's limits come from shard 0, not from the caller.
    fn attach(
        &self,
        session: SessionId,
        volume: &mut VolumeRecord,
        client: &ClientRecord,
        read_only: &mut bool,
    ) -> Result<(), MetadataError> {
        let machine = &self.cluster.machine;
        let Some(owner) = self.session(session)? else { return Ok(()) };
        if owner.volume != volume.id {
            return Err(denied(format_args!("session {} was opened on another volume", session.0)));
        }
        *read_only |= owner.read_only;
        if let Some(record) = snapshots::record(machine, owner.volume) {
            *volume = record;
        }
        // A browser has its parent's right, which allows it to keep no other session out.
        let parent = machine.live.get(&session).and_then(|row| machine.parent_of(row));
        let is_modest = !client.exclusive && client.instance_generation.0 == 0;
        match browsing::parent_of(&client.instance) {
            Some(claimed) if parent == Some(claimed) && is_modest => return Ok(()),
            // Its snapshot may just have been deleted, which is no matter for the audit.
            Some(_) if !machine.live.contains_key(&session) => {
                return Err(MetadataError::SessionEnded { reason: EndReason::Fenced });
            }
            Some(_) | None => {}
        }
        machine.may_mount(owner.credential, Some(owner.volume), client, *read_only)
    }

    /// The node of a node plugin.
    fn node(&self) -> Option<&str> {
        if let Scope::Node { node } = &self.row?.scope { Some(node) } else { None }
    }

    /// Checks that the caller may know of a volume, if that exists.
    fn sees(&self, volume: impl FnOnce() -> Option<VolumeId>) -> Result<(), MetadataError> {
        let Some(row) = self.row.filter(|_| self.node().is_some()) else { return Ok(()) };
        self.require_current()?;
        if volume().is_none_or(|volume| self.cluster.machine.credentials.reaches(&row.scope, volume)) {
            return Ok(());
        }
        Err(denied(format_args!(
            "the volume is not published to the node of credential {:?}; this needs the role {}",
            row.name,
            Roles::PROVISION
        )))
    }

    /// Checks that the caller may change a volume.
    fn manages(&self, volume: impl FnOnce() -> Result<VolumeId, MetadataError>) -> Result<(), MetadataError> {
        let Some(node) = self.node() else { return Ok(()) };
        let machine = &self.cluster.machine;
        match volume()? {
            volume if machine.credentials.is_creator(volume, node) => Ok(()),
            volume if volume.serial() > machine.settings.volume_newest => Err(not_yet("the volume")),
            _ => Err(denied(format_args!(
                "credential {:?} may change only the volumes that its node created; this needs the role {}",
                self.name(),
                Roles::PROVISION
            ))),
        }
    }

    /// Checks that the caller may delete a volume, and ties a node plugin's request to that volume: another one may have
    /// the name by the time that the command is applied.
    fn deletes(&self, name: &str, seen: &mut Option<(VolumeId, u64)>) -> Result<(), MetadataError> {
        self.require_current()?;
        let machine = &self.cluster.machine;
        if self.node().is_none() {
            return Ok(());
        }
        let row = machine.volume_named(name).and_then(|record| machine.volumes.get(&record.id));
        let row = row.ok_or_else(|| MetadataError::NoVolume { name: name.into() })?;
        self.manages(|| Ok(row.record.id))?;
        // A request that names another volume changes nothing, also if that volume gets the name meanwhile.
        let version = match *seen {
            Some((id, version)) if id == row.record.id => version,
            Some(_) => u64::MAX,
            None => row.labels_version,
        };
        *seen = Some((row.record.id, version));
        Ok(())
    }

    /// Keeps a node plugin from the plugins' internal volumes, whose names begin with a dot.
    fn keeps_off_internal(&self, name: &str) -> Result<(), MetadataError> {
        if self.node().is_some() && name.starts_with('.') {
            return Err(denied(format_args!(
                "a volume whose name begins with a dot needs the role {}",
                Roles::PROVISION
            )));
        }
        Ok(())
    }

    /// Checks that a node plugin's volume is labelled as its node's inline volume. Otherwise an orchestrator could take
    /// it for a volume of that name which it has asked for, and store another's data in it.
    fn keeps_inline(&self, labels: &Labels) -> Result<(), MetadataError> {
        if self.node().is_some_and(|node| labels.get(INLINE_LABEL).is_none_or(|given| given != node)) {
            let name = self.name();
            let needed = Roles::PROVISION;
            return Err(denied(format_args!(
                "credential {name:?} may have only inline volumes; this needs the role {needed}"
            )));
        }
        Ok(())
    }

    /// Checks the labels that the cluster acts on.
    fn acts_on(&self, labels: &Labels) -> Result<(), MetadataError> {
        Rates::of(labels).map_err(|reason| MetadataError::Invalid { reason })?;
        self.schedules(labels)
    }

    /// Checks the schedule in a volume's labels. It makes the cluster take snapshots, so it needs the role for those.
    fn schedules(&self, labels: &Labels) -> Result<(), MetadataError> {
        let schedule = Schedule::of(labels).map_err(|reason| MetadataError::Invalid { reason })?;
        if schedule.is_empty() {
            return Ok(());
        }
        check_role(self.cluster, self.from, "a schedule", Roles::PROVISION)?;
        self.has_schedules()
    }

    fn has_schedules(&self) -> Result<(), MetadataError> {
        if !self.cluster.is_ready_to_lead() || self.cluster.machine.groups.is_empty() {
            return Err(not_yet("the pool"));
        }
        Ok(())
    }

    fn asks_about_schedules(&self, request: &ScheduleRequest) -> Result<(), MetadataError> {
        self.has_schedules()?;
        if request.is_schedulers() && scheduler(self.cluster).is_none_or(|id| self.from != Caller::Issued(id)) {
            return Err(denied("only the scheduler of the leading metadata server carries out schedules"));
        }
        Ok(())
    }

    /// Checks that the caller may create and revoke credentials of a role.
    fn manages_credential(&self, role: Role) -> Result<(), MetadataError> {
        let needed = if role == Role::Node { Roles::PROVISION } else { Roles::ADMINISTER };
        check_role(self.cluster, self.from, &format!("managing a credential of the role {}", role.name()), needed)
    }
}
