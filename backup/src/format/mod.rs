//! The format of a repository, which `docs/design/formats.md` describes. Nothing here does I/O.
//!
//! The serialized types are frozen, and `fixtures/` holds samples. A change needs a new format number.

mod config;
mod keys;
mod manifest;
mod names;
mod pack;
mod record;
mod segment;
mod tree;

pub use config::Config;
#[cfg(test)]
pub use keys::seeded;
pub use keys::{Id, Keys, random};
pub use manifest::{BRANCH_LABEL, Backup, Manifest, Origin, PAST_LABEL, VolumeKey};
pub use names::{BackupId, CONFIGS, Folder, PACK_BYTES_MAX, PackName, RunId, RunName};
pub use pack::{PackBuilder, Slot, read_table};
pub use record::{Entry, Record, Trail, Version};
pub use segment::{Blocks, NewBlob, SEGMENT_BYTES, Segment, Stamp};
pub use tree::{LEAF_HEADER_BYTES, Root, TreeBuilder, children};
