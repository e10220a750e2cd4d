//! The roles that may send each request about one server. [`crate::route`] has those of the requests to a shard.
//!
//! Chunk requests have no entry, because they belong to a session and to the credential that opened it.

pub use crate::access::roles::{Roles, denial, is_denial};
use crate::admin::AdminRequest;
use crate::authority::AuthorityRequest;
use crate::credential::Role;
use crate::encryption::DiskKeyRequest;

/// The refusal of a caller that lacks a role. `action` is a command, or the type of a request.
pub fn lacks_role(action: &str, needed: Roles) -> String {
    denial(format_args!("{action} needs the role {needed}"))
}

impl AdminRequest {
    /// The roles that may send it, to a metadata server or a storage node.
    pub fn roles(&self) -> Roles {
        match self {
            Self::ServerStatus
            | Self::UpgradeStatus
            | Self::Admission
            | Self::Findings
            | Self::Usage { .. }
            | Self::Launches(_) => Roles::INSPECT,
            Self::Events { .. }
            | Self::Traffic
            | Self::ScrubStatus
            | Self::ListDamage
            | Self::ListGivenUp { .. }
            | Self::ListKept => Roles::OBSERVE,
            Self::CheckBegin
            | Self::CheckPoll { .. }
            | Self::ListChunks { .. }
            | Self::ListFiles { .. }
            | Self::FindPaths { .. }
            | Self::ScrubNow
            | Self::BackupBegin { .. }
            | Self::BackupJoin { .. }
            | Self::BackupRows { .. }
            | Self::BackupEnd { .. }
            | Self::HeldMap
            | Self::HeldFamilies
            | Self::MetadataCopies(_)
            | Self::HeldRevocations
            | Self::ListVersions { .. }
            | Self::ListNumberedChunks { .. }
            | Self::DropKept
            | Self::ListIntact { .. }
            | Self::ReadBlocks { .. }
            | Self::Proceed { .. } => Roles::ADMINISTER,
            Self::ReportMount(_) => Roles::MOUNT,
            Self::ReportPaths(_) => Roles::MOUNT.and(&[Role::Storage]),
            Self::ReportDisks(_) | Self::ReportAudit(_) => Roles::STORAGE,
            Self::ReportLaunches(_) => Roles::STORAGE.and(&[Role::Metadata]),
            Self::DiskKeys(DiskKeyRequest::Report(_)) => Roles::STORAGE.and(&[Role::Metadata]),
            Self::DiskKeys(DiskKeyRequest::List) => Roles::INSPECT,
            Self::DiskKeys(DiskKeyRequest::Keys(_) | DiskKeyRequest::Unseal(_)) => Roles::ADMINISTER,
            Self::Authorize { roles, .. } => *roles,
            Self::Authority(request) => match request {
                AuthorityRequest::Poll(_) | AuthorityRequest::Renew(_) => Roles::ALL,
                AuthorityRequest::Exchange(..) => Roles::METADATA,
                AuthorityRequest::Survey | AuthorityRequest::Departure { .. } => Roles::OBSERVE,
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
    fn a_denial_is_recognized() {
        assert!(is_denial(&denial("why")));
        assert!(!is_denial("no such volume"));
    }

    #[test]
    fn a_refusal_names_the_roles_that_can_be_issued() {
        assert_eq!(lacks_role("fsck", Roles::ADMINISTER), "permission denied: fsck needs the role administrator");
        assert_eq!(Roles::INSPECT.to_string(), "administrator, observer or provisioner");
        assert!(Roles::INSPECT.has(Role::Client) && !Roles::INSPECT.has(Role::Mount));
    }
}
