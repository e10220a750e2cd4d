//! Sets of roles, in which [`crate::permission`] states its rules, and the text of a refusal.

use crate::credential::Role;
use serde::{Deserialize, Serialize};
use std::fmt;

/// How every refusal for lack of permission begins. Released peers look for it.
const DENIED: &str = "permission denied";

/// The text of a refusal for lack of permission.
pub fn denial(why: impl fmt::Display) -> String {
    format!("{DENIED}: {why}")
}

/// Whether a refusal that has only a text, such as that of an admin request, is a [`denial`].
pub fn is_denial(reason: &str) -> bool {
    reason.starts_with(DENIED)
}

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
    pub(crate) const METADATA: Self = Self::of(&[Role::Metadata]);
    pub(crate) const STORAGE: Self = Self::of(&[Role::Storage]);
    pub(crate) const ALL: Self = Self::of(&Role::ALL);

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
