//! Who may send what to a storage node, as of its map.
//!
//! Invariant: the owners and operators change in the same step as the map, so a session is never live without its owner.

use holdfast_types::{MapVersion, SessionId};
use holdfast_wire::admin::AdminRequest;
use holdfast_wire::credential::{Caller, CredentialId, MapAccess, Operators, Role};
use holdfast_wire::map::ClusterMap;
use holdfast_wire::permission::{denial, lacks_role};
use std::collections::BTreeMap;

/// Why a caller may not make a request about the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotPermitted {
    /// Its credential is revoked, or lacks the role. Holds the message for the caller.
    Denied(String),
    /// The node cannot tell yet.
    NoMap,
}

/// What the node knows about credentials.
#[derive(Debug, Default)]
pub(crate) struct Access {
    owners: BTreeMap<SessionId, CredentialId>,
    operators: Operators,
}

impl Access {
    /// Follows an update of the map, which has just been applied and has ended these sessions.
    pub(crate) fn update<'a>(
        &mut self,
        map: &ClusterMap,
        access: Option<MapAccess>,
        ended: impl Iterator<Item = &'a SessionId>,
    ) {
        if let Some(MapAccess { owners, operators, .. }) = access {
            self.owners.extend(owners.into_iter().filter(|(session, _)| map.sessions.contains_key(session)));
            self.operators = operators;
        }
        for session in ended {
            self.owners.remove(session);
        }
    }

    pub(crate) fn operators(&self) -> &Operators {
        &self.operators
    }

    /// Starts from the operators that the node has stored.
    pub(crate) fn recall(&mut self, operators: Operators) {
        self.operators = operators;
    }

    /// Whether a caller opened a live session.
    pub(crate) fn owns(&self, from: Caller, session: SessionId) -> bool {
        from.owns(self.owners.get(&session).copied()) && !self.is_revoked(from)
    }

    fn is_revoked(&self, from: Caller) -> bool {
        from.credential().is_some_and(|id| self.operators.revoked.contains(&id))
    }

    fn role(&self, from: Caller) -> Option<Role> {
        match from {
            Caller::Admin => Some(Role::Administrator),
            Caller::Issued(id) => self.operators.issued.get(&id).copied(),
            Caller::Client | Caller::Storage(_) | Caller::Server(_) => None,
        }
    }

    pub(crate) fn is_administrator(&self, from: Caller) -> bool {
        self.role(from) == Some(Role::Administrator) && !self.is_revoked(from)
    }

    /// Checks a request about the node itself. `version` is the map's.
    pub(crate) fn permit(&self, from: Caller, request: &AdminRequest, version: MapVersion) -> Result<(), NotPermitted> {
        if self.is_revoked(from) {
            let reason = denial(format_args!("credential {:?} was revoked", from.certificate_name()));
            return Err(NotPermitted::Denied(reason));
        }
        let role = self.role(from);
        if role.is_some_and(|role| request.roles().has(role)) {
            return Ok(());
        }
        // The creation of an operator raises the map's version. A node without a map cannot tell.
        let is_new = role.is_none() && version == MapVersion(0) && matches!(from, Caller::Issued(_));
        Err(if is_new {
            NotPermitted::NoMap
        } else {
            NotPermitted::Denied(lacks_role(request.action(), request.roles()))
        })
    }
}
