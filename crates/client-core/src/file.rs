//! Files in use: handles, buffered writes, sizes, reads, and the space that they take.

mod assembly;
mod buffer;
mod confirmed;
mod dropped;
mod extents;
mod freshness;
mod kept;
mod losses;
mod open;
mod pages;
mod policy;
mod queue;
mod reads;
mod reclaim;
mod seek;
mod size;
pub(crate) mod snapshot;
mod space;
mod state;
mod survey;
mod table;
mod writeback;

pub(crate) use assembly::Content;
pub(crate) use buffer::Buffer;
pub(crate) use losses::MountLosses;
pub(crate) use open::{RECORD_AFTER, Record};
pub(crate) use pages::Pages;
pub(crate) use policy::{Policy, Step};
pub(crate) use queue::{Change, Op, Sync, Then};
pub(crate) use reads::{Read, Reads, View};
pub(crate) use seek::Seeks;
pub(crate) use size::{Commit, WriteAttributes};
pub(crate) use space::{Need, Space};
pub(crate) use state::File;
pub(crate) use survey::{Allocated, Question, Survey, Zeroing};
pub(crate) use table::Files;
