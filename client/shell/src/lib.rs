//! The client's shell: runs the client core with sockets and a clock.
//!
//! * [`Client`] is a session on a volume. It answers file system calls immediately from memory, or later through a
//!   callback or future.
//! * [`Cluster`] is a plain connection for requests outside a session (`holdfast admin`).
//! * [`ClusterFile`] is `cluster.toml`: the metadata servers' addresses, and the certificate to present to them.

mod browsing;
mod cached_reads;
mod clock;
mod cluster;
mod cluster_file;
mod credentials;
mod first_contact;
mod flights;
mod message;
mod metadata_peers;
mod metrics;
mod mount;
mod moves;
mod operations;
mod options;
mod paths;
mod pools;
mod revoke;
mod schedules;
mod snapshots;
mod traces;
mod transport;
mod waits;

pub use browsing::Browsing;
pub use cluster::{Asked, Cluster, RequestError};
pub use cluster_file::{ClusterFile, ClusterFileError, MetadataAddress, TlsFiles};
pub use credentials::list_credentials;
pub use holdfast_cache::Settings as DiskCacheSettings;
pub use holdfast_client_core::{
    CAPABILITY_XATTR, CLOSING_PID, Call, CallId, ClientError, Config, Data, Durability, Expired, GrownFile, HandleId,
    Heard, LostFile, Notice, OpenMode, PageLease, PageState, Privileges, Reopened, Reply, Seek, ZeroMode,
    directory_locks, echo, recovery_journal,
};
pub use holdfast_config::{Size, Span, nearest, port};
pub use holdfast_rpc::{Timer, next_beat, shift_beats};
pub use metrics::Metrics;
pub use mount::{Client, Notices, Pending, Subscriber};
pub use moves::Moves;
pub use operations::Opened;
pub use options::{CacheInvalidator, MountError, MountOptions, RecoveryJournal};
pub use pools::list_pools;
pub use revoke::revoke;
pub use schedules::Schedules;
pub use snapshots::Snapshots;
pub use traces::RequestTraces;
pub use transport::Member;
pub use waits::Wait;
