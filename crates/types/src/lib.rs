//! Basic types that all Holdfast crates share: identifiers, sizes, times, names, checksums, limits and disk faults.
//!
//! This crate is pure: it does no I/O and reads no clock.

pub mod bucket;
pub mod checksum;
pub mod escape;
pub mod fault;
pub mod id;
pub mod injected;
pub mod limits;
pub mod name;
pub mod pool;
pub mod prng;
pub mod probes;
pub mod readable;
pub mod sets;
pub mod shards;
pub mod size;
pub mod time;
mod units;
pub mod version;

pub use id::{
    ChunkIndex, ChunkKey, ClusterId, DiskId, GroupId, Incarnation, InodeId, MemberId, NodeId, Sequence, ServerId,
    SessionId, ShardId, VolumeId,
};
pub use injected::{InjectedBug, InjectedBugs};
pub use name::FileName;
pub use pool::PoolId;
pub use sets::{GroupRange, SetId};
pub use time::{Instant, Timestamp};
pub use version::{
    Epoch, Generation, InstanceGeneration, LogIndex, MapVersion, OpCount, OpNumber, SnapshotNumber, Term,
};
