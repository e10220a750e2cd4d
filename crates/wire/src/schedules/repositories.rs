//! Backup targets, what the cluster remembers of repositories, and on which terms a target may start one.
//!
//! An empty mount point looks like a new place, and a missing key like the wish for plain backups. Only this memory,
//! which needs feature level 6, tells them apart.
//!
//! Invariant: a consent of the operator ends when its target next opens a repository.

use crate::extensions::Extensions;
use serde::{Deserialize, Serialize};

/// The most names of one place: its path as written, and that without symbolic links.
pub const PLACE_NAMES_MAX: usize = 2;

/// Where scheduled backups may go. It holds no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The repository. A directory is one on the metadata servers.
    pub url: String,
    /// The file on the metadata servers with the repository's encryption key.
    pub key_file: Option<String>,
    /// The S3 server's URL. `None`: as in the metadata servers' environment.
    pub endpoint: Option<String>,
    /// The bucket's region. `None`: as in that environment.
    pub region: Option<String>,
    /// A server without S3 keys may use its cloud instance's role.
    pub instance_credentials: bool,
}

impl Target {
    /// Whether both name the same directory, or the same prefix on the same server.
    pub fn is_same_place(&self, other: &Self) -> bool {
        (&self.url, &self.endpoint) == (&other.url, &other.endpoint)
    }
}

/// A hash of one name of a directory, or of a prefix on an S3 server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PlaceId(pub [u8; 16]);

/// What the cluster remembers of a place. The default is that of a new place.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceMemory {
    /// The ids of the repositories that it has used there, the latest first. Disks may take turns at one mount point.
    pub repositories: Vec<String>,
    /// Whether the latest was encrypted.
    pub was_encrypted: bool,
    /// Later fields.
    pub extensions: Extensions,
}

/// Whether a new repository needs a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Secrecy {
    /// It does if the cluster is encrypted, or the last repository in its place was.
    #[default]
    Inherited,
    /// It does, because its target has had one.
    Key,
    /// It does not, because the operator has said `--plain`.
    Plain,
}

/// The terms on which a backup may start a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Whether it needs a key.
    pub secrecy: Secrecy,
    /// The operator has said `--new-repository`, so the repositories that its place has had need not be there.
    pub allows_new: bool,
    /// Later fields.
    pub extensions: Extensions,
}

impl Terms {
    /// The same without the operator's consents.
    #[must_use]
    pub fn without_consents(self) -> Self {
        let secrecy = if self.secrecy == Secrecy::Plain { Secrecy::Inherited } else { self.secrecy };
        Self { secrecy, allows_new: false, ..self }
    }
}

/// A target, and what the cluster remembers of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetState {
    /// Its settings.
    pub target: Target,
    /// The id of its repository, once it has opened one.
    pub repository: Option<String>,
    /// The terms of its next repository.
    pub terms: Terms,
}

/// A command or the scheduler has opened a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryUse {
    /// The names of its place.
    pub places: Vec<PlaceId>,
    /// Its id.
    pub repository: String,
    /// Whether it is encrypted.
    pub is_encrypted: bool,
    /// The target that led to it, as the sender knows that. If it is somewhere else by now, it does not change.
    pub target: Option<(String, Target)>,
    /// Later fields.
    pub extensions: Extensions,
}
