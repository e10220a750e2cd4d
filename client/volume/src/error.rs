//! The errors of volume operations.

use std::path::PathBuf;

/// Why an operation failed. A plugin maps these to its protocol's errors in one exhaustive match.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// There is no such volume.
    #[error("there is no volume {name:?}")]
    NoVolume { name: String },
    /// Another orchestrator manages the volume.
    #[error("volume {name:?} is managed by {driver}, and can be used only through that orchestrator")]
    Foreign {
        name: String,
        /// That orchestrator.
        driver: String,
    },
    /// An administrator created the volume, so an orchestrator may not delete it.
    #[error("volume {name:?} was created by an administrator; delete it with `holdfast volume delete`")]
    Administrators { name: String },
    /// A volume of that name exists with other properties.
    #[error("volume {name:?} exists, and {difference}")]
    Different {
        name: String,
        /// How it differs.
        difference: String,
    },
    /// There is no such snapshot.
    #[error("there is no snapshot {name:?}; see `holdfast snapshot list`")]
    NoSnapshot {
        /// Its id, or `VOLUME@NAME`.
        name: String,
    },
    /// A snapshot of that name exists for another request.
    #[error("snapshot {name:?} exists, and {difference}; choose another name")]
    SnapshotExists {
        name: String,
        /// How it differs.
        difference: String,
    },
    /// The snapshot may not be deleted.
    #[error("cannot delete snapshot {name:?}: {reason}")]
    SnapshotKept {
        /// `VOLUME@NAME`
        name: String,
        /// Why, and the remedy.
        reason: String,
    },
    /// The snapshot was not taken. Another attempt may succeed.
    #[error("cannot take a snapshot of volume {name:?}: {reason}")]
    NotTaken {
        name: String,
        /// Names the mount that held it up, if one did.
        reason: String,
    },
    /// The request is invalid.
    #[error("{reason}")]
    Invalid {
        /// The problem and its remedy.
        reason: String,
    },
    /// The size is out of range.
    #[error("{reason}")]
    OutOfRange {
        /// The problem and its remedy.
        reason: String,
    },
    /// The volume is in use.
    #[error("volume {name:?} is in use: {by}")]
    InUse {
        name: String,
        /// What uses it, and the remedy.
        by: String,
    },
    /// The volume has a conflicting attachment to another node.
    #[error("volume {name:?} is attached to node {node:?} ({access}); detach it there first")]
    AttachedElsewhere {
        name: String,
        node: String,
        /// That attachment's access mode.
        access: String,
    },
    /// The volume is attached to this node with other settings.
    #[error("volume {name:?} is attached to node {node:?} already, but {difference}; detach it first")]
    AttachedOtherwise {
        name: String,
        node: String,
        /// How they differ.
        difference: String,
    },
    /// The volume is not attached to this node, or no longer.
    #[error("volume {name:?} is not attached to node {node:?}{more}")]
    NotAttached {
        name: String,
        node: String,
        /// Further details, appended to the message.
        more: String,
    },
    /// A node plugin may not see the volume.
    #[error("volume {name:?} is not attached to the node of this plugin's credential")]
    Unpublished { name: String },
    /// The plugin's credential does not allow the operation.
    #[error("{reason}")]
    Denied {
        /// The refusal, which names the role that is needed.
        reason: String,
    },
    /// There is no such node.
    #[error("there is no node {node:?}: no node plugin has registered with that id")]
    NoNode { node: String },
    /// The volume has the maximum number of attachments.
    #[error("volume {name:?} is attached to {nodes} nodes, which is the maximum")]
    TooMany {
        name: String,
        /// The number of attachments.
        nodes: usize,
    },
    /// An operation on the volume is still in progress.
    #[error("{what} is still in progress; try again")]
    Pending {
        /// The operation.
        what: String,
    },
    /// The mount point is occupied.
    #[error("{point} is in use: {what}")]
    Occupied {
        /// The mount point.
        point: PathBuf,
        /// What occupies it.
        what: String,
    },
    /// The volume is not mounted at that path.
    #[error("volume {name:?} is not mounted on {point}")]
    NotMounted {
        name: String,
        /// The mount point.
        point: PathBuf,
    },
    /// A mount or an unmount failed.
    #[error("{point}: {reason}")]
    Mount {
        /// The mount point.
        point: PathBuf,
        /// Why.
        reason: String,
    },
    /// The cluster does not answer. The request may have taken effect.
    #[error("the cluster does not answer: {reason}; is it up? See `holdfast status`")]
    Unavailable {
        /// The last error.
        reason: String,
    },
    /// The cluster's answer or the volume's record is inconsistent.
    #[error("{reason}")]
    Broken {
        /// What was found.
        reason: String,
    },
}
