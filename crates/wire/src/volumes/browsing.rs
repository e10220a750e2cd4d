//! Requests with which a mount shows its volume's snapshots in `.snapshots`. Feature level 5.
//!
//! The mount reads a snapshot through a *browser*: an ordinary read-only session on that snapshot. The mount's own
//! session is its *parent*, and is all the right that it needs. Shard 0 fences a browser when its parent ends, when its
//! snapshot is deleted, and when the volume loses [`LABEL`].

use crate::snapshot::{CLONE_LABEL, Snapshot, TEMPORARY_LABEL};
use crate::volume::Labels;
use holdfast_types::{SessionId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

/// The directory at a mount's root.
pub const DIRECTORY: &str = ".snapshots";
/// The label of a volume whose mounts show its snapshots. Its value is `true`.
pub const LABEL: &str = "holdfast.io/browse-snapshots";
/// The most browsers that a mount keeps open. A person reads one or two snapshots at a time.
pub const BROWSERS_MAX: usize = 8;
/// A browser's instance is this and the number of its parent. `OpenSession` refuses such an instance.
const INSTANCE_PREFIX: &str = ".browser-of-";

/// Whether the mounts of the volume with these labels show its snapshots.
pub fn is_on(labels: &Labels) -> bool {
    labels.get(LABEL).is_some_and(|value| value == "true")
}

/// Switches that on or off.
pub fn set(labels: &mut Labels, is_on: bool) {
    if is_on {
        labels.insert(LABEL.into(), "true".into());
    } else {
        labels.remove(LABEL);
    }
}

/// The instance of a session's browsers.
pub fn instance(parent: SessionId) -> String {
    format!("{INSTANCE_PREFIX}{}", parent.0)
}

/// The parent of the browsers with this instance. `None` for that of any other client.
pub fn parent_of(instance: &str) -> Option<SessionId> {
    instance.strip_prefix(INSTANCE_PREFIX)?.parse().ok().map(SessionId)
}

/// Whether a snapshot is meant for users, and its name can be that of a directory.
pub fn is_shown(snapshot: &Snapshot) -> bool {
    let is_internal = [TEMPORARY_LABEL, CLONE_LABEL].iter().any(|label| snapshot.labels.contains_key(*label))
        || crate::moves::is_temporary(snapshot);
    !is_internal && !matches!(snapshot.name.as_str(), "." | "..")
}

/// A snapshot as a mount sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShownSnapshot {
    pub id: VolumeId,
    /// Its name, which no other in the listing has.
    pub name: String,
    /// When it was taken.
    pub created: Timestamp,
}

/// What a browser reads, and for whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Browse {
    /// The mount's session.
    pub parent: SessionId,
    /// A snapshot of that session's volume.
    pub snapshot: VolumeId,
}

/// A request to shard 0. It must come from the credential that opened the parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrowseRequest {
    /// Lists the snapshots of a session's volume, oldest first. A family's members all fit. Answer: `Shown`.
    List {
        /// The mount's session.
        parent: SessionId,
    },
    /// Opens a browser, in place of any that the parent has on that snapshot. Answer: `SessionOpened`.
    Open {
        /// What it reads.
        browse: Browse,
        /// A random number, by which a retry finds the same session.
        nonce: u128,
    },
    /// Ends a session's browsers, which a previous worker has left. Answer: `Done`.
    CloseAll {
        /// The mount's session.
        parent: SessionId,
    },
}

impl BrowseRequest {
    /// The mount's session.
    pub fn parent(&self) -> SessionId {
        match self {
            Self::List { parent } | Self::CloseAll { parent } => *parent,
            Self::Open { browse, .. } => browse.parent,
        }
    }
}
