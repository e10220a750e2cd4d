//! Credentials: what the holder of a certificate may do. [`crate::permission`] has the rule of each request.
//!
//! A certificate states only an id. `client-1` and `admin-1`, which `init` issues, have built-in rights. Every other
//! credential is a row of shard 0 (feature level 2), and its certificate is `client-ID` whatever its role.
//!
//! Invariants:
//! * An issued id is never reused, and an id without a row is refused.
//! * A credential's scope never changes, and a revocation is final.

use crate::extensions::Extensions;
use holdfast_types::{InstanceGeneration, LogIndex, NodeId, ServerId, SessionId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The most bytes in a credential's name: a prefix and the name of a Kubernetes node.
pub const NAME_BYTES_MAX: usize = 255;
/// The most valid credentials: three for each node that Kubernetes supports. All are held in memory.
pub const CREDENTIALS_MAX: usize = 16_384;
/// The most live sessions of one issued credential. Chosen by eye: every storage node holds them all in its map.
pub const SESSIONS_MAX: usize = 1024;
/// The most volumes that one node plugin owns: several for each pod that a node can run.
pub const NODE_VOLUMES_MAX: usize = 1024;
/// The most connections of one issued credential to one server: a quarter of what the server accepts.
pub const CONNECTIONS_MAX: usize = 4096;
/// The largest message of an issued credential, without its payload. The largest claim of a resume takes 2.5 MiB.
pub const MESSAGE_BYTES_MAX: u32 = 4 << 20;

/// A credential's id. For an issued credential it is the number in its certificate.
///
/// ```text
/// issued:  2^32 + (log index of its creation << 2 | root squash << 1 | read-only)
/// ```
/// The index makes it unique, also after a restore. The two bits tell a mount its restrictions without a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CredentialId(pub u64);

impl CredentialId {
    /// The built-in `client-1`.
    pub const CLIENT: Self = Self(1);
    /// The built-in `admin-1`.
    pub const ADMIN: Self = Self(2);
    const ISSUED_FIRST: u64 = 1 << 32;

    /// The id of the credential that the log entry `at` creates.
    pub fn issued(at: LogIndex, scope: &Scope) -> Self {
        let bits = match *scope {
            Scope::Mount { read_only, root_squash, .. } => u64::from(root_squash) << 1 | u64::from(read_only),
            Scope::Administrator | Scope::Observer | Scope::Provisioner | Scope::Node { .. } | Scope::Client => 0,
        };
        Self(Self::ISSUED_FIRST + (at.0 << 2 | bits))
    }

    /// Whether it is not built in.
    pub fn is_issued(self) -> bool {
        self.0 >= Self::ISSUED_FIRST
    }

    /// Whether it is in the certificate of a join token, which is no credential.
    pub fn is_bearer(self) -> bool {
        self.0 >> 63 == 1
    }

    /// The log index of shard 0 from which it exists.
    pub fn created_at(self) -> LogIndex {
        LogIndex(self.0.saturating_sub(Self::ISSUED_FIRST) >> 2)
    }

    /// Whether it mounts only for reading.
    pub fn is_read_only(self) -> bool {
        self.is_issued() && self.0 & 1 != 0
    }

    /// Whether root is squashed on its mounts ([`crate::squash`]).
    pub fn squashes_root(self) -> bool {
        self.is_issued() && self.0 & 2 != 0
    }
}

/// A request's sender, as identified by its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Caller {
    /// The built-in `client-1`.
    Client,
    Storage(NodeId),
    /// A metadata server.
    Server(ServerId),
    /// The built-in `admin-1`.
    Admin,
    Issued(CredentialId),
}

impl Caller {
    /// Its credential. `None` for a server, whose rights come from its membership.
    pub fn credential(self) -> Option<CredentialId> {
        match self {
            Self::Client => Some(CredentialId::CLIENT),
            Self::Admin => Some(CredentialId::ADMIN),
            Self::Issued(id) => Some(id),
            Self::Storage(_) | Self::Server(_) => None,
        }
    }

    /// Whether it may use a session with this owner. One without an owner was opened at feature level 1.
    pub fn owns(self, owner: Option<CredentialId>) -> bool {
        self.credential().is_some_and(|own| owner.map_or(!own.is_issued(), |owner| owner == own))
    }

    /// The name in its certificate.
    pub fn certificate_name(self) -> String {
        match self {
            Self::Client => "client-1".into(),
            Self::Admin => "admin-1".into(),
            Self::Issued(id) => format!("client-{}", id.0),
            Self::Storage(id) => format!("storage-{}", id.0),
            Self::Server(id) => format!("metadata-{}", id.0),
        }
    }
}

/// The kind of a caller, which decides the types of requests that it may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// May do everything that is not reserved for servers.
    Administrator,
    /// Sees the cluster's state, but no file's contents.
    Observer,
    /// Manages and mounts volumes, and manages the credentials of node plugins.
    Provisioner,
    /// A node plugin.
    Node,
    /// Mounts one volume.
    Mount,
    /// A host, or the built-in `client-1`: mounts, lists and creates volumes.
    Client,
    /// A metadata server.
    Metadata,
    /// A storage node.
    Storage,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 8] = [
        Self::Administrator,
        Self::Observer,
        Self::Provisioner,
        Self::Node,
        Self::Mount,
        Self::Client,
        Self::Metadata,
        Self::Storage,
    ];

    /// Its name in messages and JSON.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A credential's role, and what it reaches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// See [`Role::Administrator`].
    Administrator,
    /// See [`Role::Observer`].
    Observer,
    /// See [`Role::Provisioner`].
    Provisioner,
    /// Mounts what is published to its node. Creates volumes, which its node then owns: it mounts, changes and deletes
    /// those. Publications and ownership belong to the node's name, so they outlast the credential.
    Node {
        /// The node's name.
        node: String,
    },
    /// Mounts one volume.
    Mount {
        /// The volume. A later volume of the same name is another one.
        volume: VolumeId,
        /// It may only read.
        read_only: bool,
        /// Root counts as `nobody`.
        root_squash: bool,
    },
    /// See [`Role::Client`]. Only a host is issued one.
    Client,
}

impl Scope {
    pub fn role(&self) -> Role {
        match self {
            Self::Administrator => Role::Administrator,
            Self::Observer => Role::Observer,
            Self::Provisioner => Role::Provisioner,
            Self::Node { .. } => Role::Node,
            Self::Mount { .. } => Role::Mount,
            Self::Client => Role::Client,
        }
    }
}

/// Whether servers accept a credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum CredentialState {
    /// They do.
    Valid,
    /// It was revoked.
    Revoked,
    /// Its lifetime is over.
    Expired,
}

/// A request for a new credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCredential {
    /// Unique among valid credentials ([`check_name`]).
    pub name: String,
    /// What it may do.
    pub scope: Scope,
    /// Its lifetime, counted while the metadata service runs. `None`: until it is revoked.
    pub lifetime_seconds: Option<u64>,
    /// A random number, by which a retry finds the credential. For a node plugin, the same name and scope suffice.
    pub nonce: u128,
}

/// A credential, as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub id: CredentialId,
    pub name: String,
    /// What it may do.
    pub scope: Scope,
    /// Whether servers accept it.
    pub standing: CredentialState,
    /// When it was created. `None` if it is built in.
    pub created: Option<Timestamp>,
    /// The rest of its lifetime. `None` if it does not expire, or is no longer valid.
    pub seconds_left: Option<u64>,
    /// Its live sessions.
    pub sessions: u32,
    /// None so far.
    pub extensions: Extensions,
}

/// A node's right to mount a volume that it does not own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// Its mounts may only read.
    pub read_only: bool,
    /// The only instance that its mounts may name.
    pub instance: String,
    /// The highest generation that they may name.
    pub generation: InstanceGeneration,
}

/// What storage nodes know about credentials and snapshots. It comes with each update of the map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapAccess {
    /// The credentials that opened the sessions which the update lists as live.
    pub owners: Vec<(SessionId, CredentialId)>,
    /// Complete in every update.
    pub operators: Operators,
    /// The families that have changed since the start of a delta. With a full map, all of them.
    pub families: Vec<crate::family::Family>,
}

/// The credentials whose rights at a storage node do not come from a session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operators {
    /// The valid administrators and observers that were issued.
    pub issued: BTreeMap<CredentialId, Role>,
    /// The built-in credentials that are revoked.
    pub revoked: Vec<CredentialId>,
}

/// What a storage node has done for a caller, or refused it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditReport {
    /// It refused a request.
    Refused {
        /// The sender.
        caller: Caller,
        /// The refusal's text.
        reason: String,
        /// The refusals since the last report that are not reported one by one.
        omitted: u64,
    },
    /// It started to scrub its groups.
    ScrubStarted {
        /// The sender.
        caller: Caller,
    },
}

/// Checks the name of a new credential.
///
/// # Errors
/// A message that states the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte);
    if name.len() > NAME_BYTES_MAX || !name.starts_with(char::is_alphanumeric) || !name.bytes().all(is_plain) {
        return Err(format!(
            "a credential's name has 1 to {NAME_BYTES_MAX} ASCII letters, digits and characters of \"._-/:@\", and starts \
             with a letter or digit"
        ));
    }
    match name.split_once('-') {
        Some(("client" | "admin" | "metadata" | "storage", id)) if id.parse::<u64>().is_ok() => {
            Err(format!("{name:?} is reserved for the cluster's own certificates; choose another name"))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_states_its_creation_and_its_restrictions() {
        for (read_only, root_squash) in [(false, false), (true, false), (false, true), (true, true)] {
            let id = CredentialId::issued(LogIndex(77), &Scope::Mount { volume: VolumeId(1), read_only, root_squash });
            assert_eq!(
                (id.created_at(), id.is_read_only(), id.squashes_root()),
                (LogIndex(77), read_only, root_squash)
            );
        }
        for id in [CredentialId::CLIENT, CredentialId::ADMIN] {
            assert!(!id.is_issued() && !id.is_read_only() && !id.squashes_root());
        }
    }

    #[test]
    fn names_are_plain_and_never_those_of_certificates() {
        for good in ["app", "node/worker-1.example", "client-a", "7"] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for bad in ["", "-x", "a b", "a\n", "\u{e4}", "admin-1", "storage-44", &"x".repeat(256)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
