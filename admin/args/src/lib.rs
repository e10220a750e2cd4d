//! The arguments of the commands that set up and administer a cluster. The doc comments here are the `--help` texts.
//!
//! They are below `cli`, because other crates carry the commands out, and the console parses its forms with them.
//! [`terminal`] has what those crates need to talk to an operator.

mod admin;
mod backup;
mod certificates;
mod cluster;
mod console;
mod credential;
mod disk_key;
mod host;
pub mod hosts;
mod kubernetes;
mod snapshot;
mod standby;
pub mod terminal;
mod typed;
mod volume;

pub use admin::{Admin, AdminCommand, EventOptions, MetadataCommand, SessionFilter, StorageCommand, UpgradeCommand};
pub use backup::{BackupCommand, BackupMaker, BackupOwners, ExtractArguments, KeepArguments, RepositoryArguments};
pub use certificates::{CaCommand, Join, Joiner, ServerKind, TokenCommand};
pub use cluster::{Init, Secrets, Server, Sizes, Storage, Up};
pub use console::{ConsoleAddress, ConsoleChanges, Loopback};
pub use credential::{CredentialAccess, CredentialCommand, CredentialRole, NewCredential};
pub use disk_key::{DiskEncryption, DiskKeyCommand, DiskKeySource};
pub use host::{CLUSTER_DEFAULT, DIRECTORY_DEFAULT, REPLICAS_DEFAULT, TOKEN_LIFETIME};
pub use host::{
    HostArguments, HostCommand, HostJoin, HostRemoval, HostRestore, HostToken, HostUpdate, NewCluster, Resources,
};
pub use kubernetes::{HelmHook, HelmRotations, HelmServers, quantity};
pub use snapshot::{ScheduleArguments, ScheduleCommand, SnapshotCommand, SnapshotName, TargetArguments, TargetCommand};
pub use standby::{NewStandby, StandbyCommand};
pub use volume::{Limit, LimitArguments, MoveArguments, NewVolume, VolumeCommand};
