//! The leader's work on sessions and credentials: their requests, and the expiry of credentials.

use super::plan::{Plan, Planned, Read, require_level};
use crate::api::Caller;
use crate::cluster::context::ClusterContext;
use crate::cluster::credentials::uptime::Uptime;
use crate::command::{AccessCommand, ClusterCommand};
use crate::replies::leader_is_new;
use crate::requests::cluster::AccessRequest;
use holdfast_wire::browsing::BrowseRequest;
use holdfast_wire::credential::{CredentialId, Role, Scope};
use holdfast_wire::metadata::{MetadataError, Response};

/// Ticks between two scans for credentials that expire.
const AGE_TICKS: u64 = 10;

/// Lets credentials expire, and remembers which have.
#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The names of the credentials that have expired, until the monitor takes them.
    expired: Vec<String>,
}

impl Expiry {
    /// The command that records the uptime, if one is due at this tick.
    pub(super) fn due(cx: &ClusterContext<'_>, uptime: &mut Uptime) -> Option<ClusterCommand> {
        if !cx.clock.ticks().is_multiple_of(AGE_TICKS) {
            return None;
        }
        let uptime_ms = uptime.due(&cx.replica.machine.credentials, cx.clock.now())?;
        Some(ClusterCommand::Access(AccessCommand::Age { uptime_ms }))
    }

    /// Takes the result of that command.
    pub(super) fn applied(&mut self, result: Result<Response, MetadataError>) {
        if let Ok(Response::Credentials(expired)) = result {
            self.expired.extend(expired.into_iter().map(|credential| credential.name));
        }
    }

    pub(super) fn take_expired(&mut self) -> Vec<String> {
        std::mem::take(&mut self.expired)
    }
}

pub(super) fn plan(cx: &ClusterContext<'_>, uptime: &mut Uptime, from: Caller, request: AccessRequest) -> Planned {
    let by = credential_of(from);
    let command = match request {
        AccessRequest::OpenSession { volume, client, read_only, nonce } => {
            let command = AccessCommand::OpenSession { by, volume, client, read_only, nonce };
            return Ok(Plan::Propose(ClusterCommand::Access(command)));
        }
        AccessRequest::Browse(request) => return plan_browsing(cx, by, request),
        AccessRequest::BindSession { session, credential } => AccessCommand::Bind { session, credential },
        AccessRequest::CreateCredential(new) => {
            let uptime_ms = uptime.read(&cx.replica.machine.credentials, cx.clock.now());
            AccessCommand::Create { by, new, uptime_ms }
        }
        AccessRequest::RevokeCredential { name } => AccessCommand::Revoke { by, name },
        AccessRequest::ListCredentials { after } => {
            let only_nodes = scope_of(cx, from) == Some(Scope::Provisioner);
            return Ok(Plan::Read(Read::Credentials { after, only_nodes }));
        }
        AccessRequest::PublishVolume { volume, node, publication, if_label } => {
            AccessCommand::SetPublication { volume, node, publication, if_label }
        }
    };
    plan_command(cx, command)
}

fn plan_browsing(cx: &ClusterContext<'_>, by: CredentialId, request: BrowseRequest) -> Planned {
    Ok(match request {
        BrowseRequest::List { parent } => Plan::Read(Read::Shown { parent }),
        BrowseRequest::Open { browse, nonce } => {
            Plan::Propose(ClusterCommand::Access(AccessCommand::OpenBrowser { by, browse, nonce }))
        }
        BrowseRequest::CloseAll { .. } if !cx.replica.is_ready_to_lead() => return Err(leader_is_new()),
        BrowseRequest::CloseAll { parent } => {
            Plan::Propose(ClusterCommand::Fence { sessions: cx.replica.machine.browsers_of(parent) })
        }
    })
}

/// Plans a command. One that takes rights away is answered only once the storage nodes enforce it.
pub(super) fn plan_command(cx: &ClusterContext<'_>, command: AccessCommand) -> Planned {
    require_level(cx)?;
    let (takes_rights, volume) = match &command {
        AccessCommand::SetPublication { volume, publication, .. } => {
            (publication.as_ref().is_none_or(|given| given.read_only), Some(*volume))
        }
        other => (matches!(other, AccessCommand::Revoke { .. }), None),
    };
    let command = ClusterCommand::Access(command);
    Ok(if takes_rights { Plan::Enforce(command, Vec::from_iter(volume)) } else { Plan::Propose(command) })
}

/// A page of the credentials.
pub(super) fn list(cx: &ClusterContext<'_>, uptime: &mut Uptime, after: CredentialId, only_nodes: bool) -> Response {
    let machine = &cx.replica.machine;
    let uptime_ms = uptime.read(&machine.credentials, cx.clock.now());
    let listed = machine.describe(|id, row| id > after && (!only_nodes || row.scope.role() == Role::Node), uptime_ms);
    Response::Credentials(listed)
}

/// A caller's credential. Servers have none, and send no request that uses it.
pub(super) fn credential_of(from: Caller) -> CredentialId {
    from.credential().unwrap_or(CredentialId(0))
}

/// The scope of a caller's credential.
pub(super) fn scope_of(cx: &ClusterContext<'_>, from: Caller) -> Option<Scope> {
    cx.replica.machine.credentials.get(credential_of(from)).map(|row| row.scope.clone())
}
