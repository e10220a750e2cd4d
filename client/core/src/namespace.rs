//! Names and attributes: the cache, the changes in flight, asynchronous directory operations and access times.

mod async_log;
mod atime;
mod attributes;
mod cache;
mod changes;
mod directory;
pub(crate) mod learn;
mod neighbours;
mod predict;
mod recent;
mod series;
mod small_files;
mod spans;
mod staging;
mod stats;
mod walk;

pub(crate) use async_log::{AsyncLog, CommittedBatch};
pub(crate) use atime::AccessTimes;
pub(crate) use attributes::{committed, provisional};
pub(crate) use cache::NameCache;
pub(crate) use changes::{Changed, Changes};
pub(crate) use directory::{Found, Subdirectory};
pub(crate) use neighbours::{Neighbours, Origin};
pub(crate) use predict::{Create, Predictor, is_ordinary_xattr};
pub(crate) use small_files::{FirstRead, SmallFiles};
pub(crate) use staging::{Staging, Wait};
pub(crate) use walk::Walk;
