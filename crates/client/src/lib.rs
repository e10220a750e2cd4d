//! The cluster as one object: the client core with sockets and a clock.
//!
//! * [`Client`] mounts a volume: file-system calls answered on the spot from memory, or later by callback or future.
//! * [`Cluster`] is a plain connection for requests outside of a session (`holdfast admin`).
//! * [`ClusterFile`] is `cluster.toml`: where the metadata servers are, and the certificate to show them.

mod cluster;
mod cluster_file;
mod metered;
mod metrics;
mod mount;
mod operations;
mod transport;

pub use cluster::{Asked, Cluster, Member, RequestError};
pub use cluster_file::{ClusterFile, ClusterFileError, MetadataAddress, TlsFiles};
pub use holdfast_client_core::{
    CAPABILITY_XATTR, Call, CallId, ClientError, Config, Data, Durability, Expired, HandleId, LostFile, Notice,
    OpenMode, PageLease, Privileges, Reopened, Reply, Seek, ZeroMode, memory,
};
pub use holdfast_config::{nearest, port};
pub use metrics::Metrics;
pub use mount::{Believes, Client, MountError, MountOptions, Notices, Pending, Remembers};
pub use operations::Opened;
