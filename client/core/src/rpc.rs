//! Requests to the metadata service and to storage nodes: routing, sequence numbers and retries.
//!
//! Each request carries a tag of the caller's, and comes back with it once the answer is final.

mod cluster;
mod declarations;
mod leader_check;
mod metadata;
mod overdue;
mod prompt;
mod refusal;
mod retry;
mod routing;
mod storage;

pub(crate) use cluster::Cluster;
pub(crate) use metadata::{MetadataRequest, MetadataRpc, Tag};
pub(crate) use retry::backoff;
pub(crate) use storage::{Done, Fetched, StorageRequest, StorageRpc};
