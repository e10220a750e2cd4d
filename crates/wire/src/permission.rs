//! The roles that may send each type of request. Every match is exhaustive, so a new type needs its rule to compile.
//!
//! A role is necessary, not sufficient: the server then checks the volume, session or node that the request names.
//! Chunk requests have no entry, because they belong to a session and to the credential that opened it.

use crate::admin::AdminRequest;
use crate::authority::AuthorityRequest;
use crate::credential::Role;
use crate::metadata::Request;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How every refusal begins.
pub const DENIED: &str = "permission denied";

/// A set of roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roles(u16);

impl Roles {
    /// Administrators.
    pub const ADMINISTER: Self = Self::of(&[Role::Administrator]);
    /// Those who see everything about the cluster.
    pub const OBSERVE: Self = Self::ADMINISTER.and(&[Role::Observer]);
    /// Those who manage all volumes.
    pub const PROVISION: Self = Self::ADMINISTER.and(&[Role::Provisioner]);
    /// Those who see the cluster's state and all volumes.
    pub const INSPECT: Self = Self::OBSERVE.and(&[Role::Provisioner, Role::Client]);
    /// Those who manage volumes: a node plugin only its own.
    pub const MANAGE: Self = Self::PROVISION.and(&[Role::Node]);
    /// Those who create volumes.
    pub const CREATE: Self = Self::MANAGE.and(&[Role::Client]);
    /// Those who open sessions.
    pub const MOUNT: Self = Self::CREATE.and(&[Role::Mount]);
    const METADATA: Self = Self::of(&[Role::Metadata]);
    const STORAGE: Self = Self::of(&[Role::Storage]);
    const ALL: Self = Self::of(&Role::ALL);

    /// The set of these roles.
    pub const fn of(roles: &[Role]) -> Self {
        Self(0).and(roles)
    }

    /// This set and more roles.
    #[must_use]
    pub const fn and(self, roles: &[Role]) -> Self {
        match roles {
            [] => self,
            [first, rest @ ..] => Self(self.0 | 1 << *first as u16).and(rest),
        }
    }

    /// Whether it has a role.
    pub const fn has(self, role: Role) -> bool {
        self.0 & 1 << role as u16 != 0
    }
}

/// Lists the roles that could be asked for: `client` cannot be issued.
impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed = Role::ALL.into_iter().filter(|role| self.has(*role) && *role != Role::Client);
        match listed.map(Role::name).collect::<Vec<_>>().split_last() {
            None => f.write_str("of a join token's bearer"),
            Some((only, [])) => f.write_str(only),
            Some((last, others)) => write!(f, "{} or {last}", others.join(", ")),
        }
    }
}

/// The refusal of a caller that lacks a role. `action` is a command, or the type of a request.
pub fn lacks_role(action: &str, needed: Roles) -> String {
    format!("{DENIED}: {action} needs the role {needed}")
}

impl Request {
    /// The roles that may send it.
    pub fn roles(&self) -> Roles {
        match self {
            Self::GetMap { .. } => Roles::ALL,
            Self::Status | Self::StatusV2 | Self::ListVolumes => Roles::INSPECT.and(&[Role::Node]),
            Self::DescribeVolume { .. } | Self::DescribeVolumes { .. } => Roles::MANAGE.and(&[Role::Observer]),
            Self::ListHolders { .. } | Self::ListLocks { .. } | Self::ListResumable => Roles::OBSERVE,
            Self::ListDeleted { .. } => Roles::INSPECT,
            Self::ListCredentials { .. } => Roles::OBSERVE.and(&[Role::Provisioner]),
            Self::OpenSession { .. }
            | Self::Attach { .. }
            | Self::Resume(_)
            | Self::ReportUses(_)
            | Self::Detach
            | Self::Renew { .. }
            | Self::StoppedCaching { .. }
            | Self::Query(_)
            | Self::Mutate(_) => Roles::MOUNT,
            Self::CreateVolume { .. } => Roles::CREATE,
            Self::LabelVolume { .. }
            | Self::LimitVolume { .. }
            | Self::SetOpenPolicy { .. }
            | Self::DeleteVolume { .. }
            | Self::RaiseGeneration { .. } => Roles::MANAGE,
            Self::CreateCredential(_)
            | Self::RevokeCredential { .. }
            | Self::AwaitRevocation { .. }
            | Self::PublishVolume { .. } => Roles::PROVISION,
            Self::AddServer { .. }
            | Self::RemoveServer { .. }
            | Self::PlaceStorage { .. }
            | Self::RecoverGroups { .. }
            | Self::RaiseLevel { .. }
            | Self::UndeleteVolume { .. }
            | Self::PurgeVolume { .. }
            | Self::SetRetention { .. }
            | Self::EndSession { .. }
            | Self::InspectInodes { .. } => Roles::ADMINISTER,
            Self::FenceSession { .. } => Roles::ADMINISTER.and(&[Role::Metadata]),
            Self::LeaveViews { .. } => Roles::ADMINISTER.and(&[Role::Storage]),
            Self::LeadVolumes { .. } | Self::ServerArrived { .. } | Self::BindSession { .. } => Roles::METADATA,
            Self::Heartbeat(_)
            | Self::HeartbeatV2 { .. }
            | Self::GetMapV2 { .. }
            | Self::Promote { .. }
            | Self::Evict { .. }
            | Self::ReportGone { .. } => Roles::STORAGE,
        }
    }
}

impl AdminRequest {
    /// The roles that may send it, to a metadata server or a storage node.
    pub fn roles(&self) -> Roles {
        match self {
            Self::ServerStatus | Self::UpgradeStatus | Self::Admission | Self::Findings | Self::Usage { .. } => {
                Roles::INSPECT
            }
            Self::Events { .. } | Self::Traffic | Self::ScrubStatus => Roles::OBSERVE,
            Self::CheckBegin
            | Self::CheckPoll { .. }
            | Self::ListChunks { .. }
            | Self::ListFiles { .. }
            | Self::ScrubNow
            | Self::BackupBegin { .. }
            | Self::BackupJoin { .. }
            | Self::BackupRows { .. }
            | Self::BackupEnd { .. }
            | Self::HeldMap
            | Self::Proceed { .. } => Roles::ADMINISTER,
            Self::ReportMount(_) => Roles::MOUNT,
            Self::ReportPaths(_) => Roles::MOUNT.and(&[Role::Storage]),
            Self::ReportDisks(_) | Self::ReportAudit(_) => Roles::STORAGE,
            Self::Authorize { roles, .. } => *roles,
            Self::Authority(request) => match request {
                AuthorityRequest::Poll(_) | AuthorityRequest::Renew(_) => Roles::ALL,
                AuthorityRequest::Exchange(..) => Roles::METADATA,
                AuthorityRequest::Survey => Roles::OBSERVE,
                AuthorityRequest::Issue { .. } => Roles::PROVISION,
                AuthorityRequest::Import(_) | AuthorityRequest::Change { .. } | AuthorityRequest::Invite { .. } => {
                    Roles::ADMINISTER
                }
                // The bearer of a token has no role, and may send only this.
                AuthorityRequest::Join(_) => Roles::of(&[]),
            },
        }
    }

    /// What a refusal calls it.
    pub fn action(&self) -> &str {
        match self {
            Self::Authorize { command, .. } => command,
            Self::Authority(request) => <&'static str>::from(request),
            _ => <&'static str>::from(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_roles_that_can_be_issued() {
        assert_eq!(lacks_role("fsck", Roles::ADMINISTER), "permission denied: fsck needs the role administrator");
        assert_eq!(Roles::INSPECT.to_string(), "administrator, observer or provisioner");
        assert!(Roles::INSPECT.has(Role::Client) && !Roles::INSPECT.has(Role::Mount));
    }
}
