//! Tells the page which actions it should offer. This decides nothing: each request is checked when it arrives.

use crate::action::Kind;
use anyhow::{Result, bail};
use holdfast_admin::authorize;
use holdfast_admin::common::LEADER_TIMEOUT;
use holdfast_args::ConsoleChanges;
use holdfast_client::{Cluster, RequestError, list_credentials};
use holdfast_wire::credential::{Caller, Role};
use holdfast_wire::metadata::MetadataError;
use serde::Serialize;
use tokio::sync::OnceCell;

/// What one console may do.
pub struct Rights {
    caller: Option<Caller>,
    changes: ConsoleChanges,
    /// Kept once it is known, because a credential's role never changes.
    role: OnceCell<Role>,
}

/// The answer to a page.
#[derive(Clone, Default, Serialize)]
pub struct Report {
    /// The role of the credential. `None` if the console is read-only.
    role: Option<&'static str>,
    /// The actions that the role does not allow.
    denied: Vec<&'static str>,
}

impl Rights {
    /// Sends nothing to the cluster yet.
    pub fn new(caller: Option<Caller>, changes: ConsoleChanges) -> Self {
        Self { caller, changes, role: OnceCell::new() }
    }

    /// The role of the console's credential. The first call may ask the cluster.
    pub async fn role(&self, cluster: &Cluster) -> Result<Role> {
        self.role.get_or_try_init(|| self.ask_role(cluster)).await.copied()
    }

    /// Asks the cluster for the role, if that is needed and not yet known.
    pub async fn report(&self, cluster: &Cluster) -> Result<Report> {
        if !self.changes.are_allowed {
            return Ok(Report::default());
        }
        self.role(cluster).await.map(Report::of)
    }

    /// Trying each action instead would record a refusal as an event.
    async fn ask_role(&self, cluster: &Cluster) -> Result<Role> {
        match self.caller {
            Some(Caller::Admin) => Ok(Role::Administrator),
            Some(Caller::Client) => Ok(Role::Client),
            Some(Caller::Issued(id)) => {
                let listed = match list_credentials(cluster, LEADER_TIMEOUT).await {
                    // A host's credential may run the console, but not list credentials.
                    Err(RequestError::Refused(MetadataError::Denied { .. })) => return Ok(Role::Client),
                    listed => listed?,
                };
                // Of those who may list credentials, only a provisioner does not see its own.
                Ok(listed.iter().find(|own| own.id == id).map_or(Role::Provisioner, |own| own.scope.role()))
            }
            Some(Caller::Storage(_) | Caller::Server(_)) | None => bail!("the certificate is not a credential's"),
        }
    }
}

impl Report {
    fn of(role: Role) -> Self {
        let needed = Kind::ALL.map(|(name, kind)| (name, authorize::needs(&kind.example()).1));
        let denied = needed.into_iter().filter(|(_, roles)| !roles.has(role));
        Self { role: Some(role.name()), denied: denied.map(|(name, _)| name).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_is_offered_what_its_commands_allow() {
        let denied = |role| Report::of(role).denied;
        assert_eq!(denied(Role::Administrator), [""; 0]);
        let of_backups = ["back-up", "restore-backup", "accept-backup", "accept-standby", "promote-standby"];
        assert_eq!(denied(Role::Provisioner), [&of_backups[..], &["drain-node", "undrain-node"]].concat());
        assert_eq!(denied(Role::Client).len(), Kind::ALL.len() - 1);
        assert_eq!(denied(Role::Observer).len(), Kind::ALL.len());
    }
}
