//! The plugin's interface to the cluster and to this host's mounts. It is a trait so that the protocol can be tested
//! without either.

use crate::options::{Access, Wanted};
use holdfast_volume::PoolId;
use holdfast_volume::VolumeError;
use holdfast_wire::open::OpenRule;
use holdfast_wire::places::FormerPlaces;
use holdfast_wire::pools::Pools;
use holdfast_wire::rates::Rates;
use holdfast_wire::schedule::Schedule;
use std::error::Error;
use std::future::Future;
use std::path::PathBuf;

/// A volume's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub name: String,
    /// The size limit in bytes; `None` means limited only by the pool.
    pub size_bytes: Option<u64>,
    /// Copies of each chunk; `None` means the cluster's number.
    pub replicas: Option<u32>,
    /// Its storage pool.
    pub pool: PoolId,
    /// Where it was before it moved.
    pub former: FormerPlaces,
    /// How many hosts may use the volume.
    pub access: Access,
    /// Containers cannot write.
    pub read_only: bool,
    /// Whether other hosts' changes raise inotify events. `None`: the mount's default.
    pub notify: Option<bool>,
    /// The default open policy of its files.
    pub open: OpenRule,
    /// The option `from` that it was created with.
    pub from: Option<String>,
    /// The snapshots and backups that the cluster takes.
    pub schedule: Schedule,
    /// Its rate limits.
    pub rates: Rates,
    /// Containers find its snapshots in `.snapshots`.
    pub browse_snapshots: bool,
}

/// A mount of a volume, on any host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The host name that the mount reports.
    pub host: String,
    /// The mount point on that host.
    pub mount_point: String,
    /// The generation of its attachment; 0 without one.
    pub generation: u64,
    /// Its session is being renewed.
    pub alive: bool,
}

/// How full a volume is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Used {
    /// Bytes in its files.
    pub bytes: u64,
    /// Files, directories, links.
    pub inodes: u64,
}

/// A volume's used space and mounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Known only if the volume is mounted on this host and the mount answers.
    pub used: Option<Used>,
    /// Its mounts on all hosts.
    pub users: Vec<User>,
}

/// An error of the cluster or of this host.
pub type Failure = Box<dyn Error + Send + Sync>;

/// What a [`Failure`] says about a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The cluster has answered that the volume is not available to this plugin.
    Refused,
    /// The cluster has not answered, or has not finished the operation. A later attempt may succeed.
    Unavailable,
    /// Any other error.
    Other,
}

impl Cause {
    /// The cause of a failure.
    pub fn of(failure: &Failure) -> Self {
        use VolumeError::{Denied, Foreign, Invalid, NoVolume, NotAttached, Pending, Unavailable};
        match failure.downcast_ref() {
            Some(NoVolume { .. } | Foreign { .. } | Invalid { .. } | NotAttached { .. } | Denied { .. }) => {
                Self::Refused
            }
            Some(Unavailable { .. } | Pending { .. }) => Self::Unavailable,
            _ => Self::Other,
        }
    }
}

/// Whether containers of this host use a volume, as the kernel shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// None does.
    None,
    /// Only through an earlier mount, which was fenced or hidden and is no longer at the mount point.
    EarlierMount,
    /// Through the mount at the mount point.
    PresentMount,
}

/// When a single-writer volume is taken from another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// Before it is mounted.
    Now,
    /// At [`Volumes::take_over`]. Until then this host is a guest, and its mount asks about each request.
    Deferred,
}

/// The result of creating a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Created {
    /// It is new.
    New,
    /// Another host has created a volume of that name meanwhile.
    Exists,
}

/// The cluster's volumes, and this host's mounts of them. Calls for one volume are made one at a time.
pub trait Volumes: Send + Sync + 'static {
    /// Copies of each chunk in a volume that has no number of its own.
    fn replicas(&self) -> impl Future<Output = Result<u32, Failure>> + Send;

    /// The storage pools.
    fn pools(&self) -> impl Future<Output = Result<Pools, Failure>> + Send;

    /// A volume by its name.
    fn find(&self, name: &str) -> impl Future<Output = Result<Option<Volume>, Failure>> + Send;

    /// All volumes.
    fn list(&self) -> impl Future<Output = Result<Vec<Volume>, Failure>> + Send;

    /// Creates a volume.
    fn create(&self, name: &str, wanted: &Wanted) -> impl Future<Output = Result<Created, Failure>> + Send;

    /// Deletes a volume and its contents. Succeeds if there is none.
    fn delete(&self, name: &str) -> impl Future<Output = Result<(), Failure>> + Send;

    /// The volume's used space and mounts.
    fn usage(&self, name: &str) -> impl Future<Output = Result<Usage, Failure>> + Send;

    /// Mounts the volume on this host and returns the mount point. A working mount stays; a dead or fenced one is
    /// replaced.
    fn mount(&self, volume: &Volume, takeover: Takeover) -> impl Future<Output = Result<PathBuf, Failure>> + Send;

    /// Whether this host has mounted it as a guest, and has not taken it over.
    fn is_guest(&self, name: &str) -> bool;

    /// Whether it is a single-writer volume whose holder is another host, with a session that is not silent.
    fn is_held_elsewhere(&self, name: &str) -> impl Future<Output = Result<bool, Failure>> + Send;

    /// If this host is the holder, detaches the guests on lost hosts, whose sessions keep the holder from caching. May
    /// run concurrently with other calls for the volume.
    fn detach_silent_guests(&self, name: &str) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Makes the guest mount of this generation the holder. When this returns, the former holder cannot change a byte.
    fn take_over(&self, name: &str, generation: u64) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Unmounts the volume. Succeeds if it is not mounted.
    fn unmount(&self, name: &str) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Whether a running container uses the volume.
    fn use_here(&self, name: &str) -> impl Future<Output = Result<Use, Failure>> + Send;

    /// The volume's mount point on this host, even if the mount is dead. Reads only the mount table.
    fn mounted_at(&self, name: &str) -> Option<PathBuf>;

    /// Names of the volumes that this plugin or an earlier one has mounted on this host.
    fn mounted(&self) -> Vec<String>;
}

#[cfg(test)]
pub(crate) mod memory;
