//! The life cycle of a volume that an orchestrator manages, written once for all plugins.
//!
//! * [`Volumes`] creates, finds, expands and deletes volumes, and attaches them to nodes: [`Volumes::attach`] gives a
//!   node the right to mount, and [`Volumes::detach`] revokes it and *fences* the remaining mounts.
//! * [`Snapshots`] takes, lists and deletes snapshots, and [`Clones`] creates volumes from them or from other volumes.
//!   [`SnapshotGroups`] takes snapshots of several volumes at one instant.
//! * [`Mounts`] mounts volumes on this host. Each mount is a separate process that outlives the plugin, and with
//!   [`Launcher`] also the plugin's cgroup or container.
//! * [`listen`] binds the socket on which a plugin serves its orchestrator.
//! * [`Cluster`] is the interface to the cluster: [`holdfast_client::Cluster`] in production, `fake::FakeCluster` in
//!   tests.
//!
//! All state is in the volume's labels, which the metadata service stores and changes by compare-and-set. A plugin has
//! no copy that could be lost or disagree.
//!
//! Invariants:
//! * Any process may repeat any call, also after an interruption at any point; the repeated call finishes the work.
//! * When [`Volumes::attach`] or [`Volumes::detach`] has returned, no mount of a replaced attachment can change the
//!   volume.
//! * An attachment is recorded before a mount can use it, and its record is removed only after its mounts are fenced.
//! * An orchestrator never touches another orchestrator's volumes.
//! * A volume has no attachment when it is deleted: the deletion is conditional on the labels that were checked.

mod attach;
mod attachment;
mod clones;
mod cluster;
mod condition;
mod copies;
mod errands;
mod error;
#[cfg(any(test, feature = "fake-cluster"))]
pub mod fake;
mod ledger;
mod lifecycle;
mod locks;
mod lost;
mod mount;
mod nodes;
mod outlive;
mod publications;
mod publish;
mod rates;
mod scratch;
mod snapshot_groups;
mod snapshots;
mod socket;
mod space;
mod spec;

pub use attachment::{Access, Attachment};
pub use clones::Clones;
pub use cluster::{Cluster, Refusal};
pub use condition::{Condition, Conditions};
pub use error::VolumeError;
pub use holdfast_mounts::host_name;
pub use holdfast_types::PoolId;
pub use holdfast_types::pool::parse_pool;
pub use holdfast_types::sets::parse_replicas;
pub use holdfast_wire::acl;
pub use holdfast_wire::open::{OPEN_WAIT_MAX, OpenPolicy, OpenRule};
pub use holdfast_wire::pools::Placement;
pub use holdfast_wire::rates::{Rates, Resource};
pub use holdfast_wire::schedule::Schedule;
pub use holdfast_wire::snapshot::Snapshot;
pub use holdfast_wire::volume::{Limits, VolumeFacts};
pub use ledger::digest;
pub use lifecycle::{Managed, Volumes};
pub use locks::VolumeLock;
pub use mount::{Amounts, MountHow, Mounts, PathUsage};
pub use outlive::{
    DISK_CACHE_SIZE_VARIABLE, DISK_CACHE_VARIABLE, Launcher, Outlive, OutliveError, ZONE_VARIABLE, leave_cgroup,
    leave_root,
};
pub use rates::{RATE_OPTIONS, RateChange, describe_rates, parse_burst, parse_rate};
pub use snapshot_groups::{SnapshotGroup, SnapshotGroups};
pub use snapshots::{Snapshots, snapshot_id, snapshot_size};
pub use socket::{ListenError, listen};
pub use spec::{BYTES_MAX, Capacity, Source, VolumeSpec, parse_switch, volume_name};
