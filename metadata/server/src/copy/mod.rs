//! The copy of its tables that each metadata server of `holdfast host` keeps on a data disk, so that the data disks
//! alone can bring a cluster back. [`holdfast_wire::metadata_copy`] has the layout.
//!
//! ```text
//! commit ──▶ tap ──once a second──▶ writer ──▶ log, then manifest          base + log ──assemble──▶ a metadata backup
//!                                      └──the log has outgrown the base, or has a gap──▶ a new generation
//! ```
//!
//! | module | holds |
//! | --- | --- |
//! | `copier` | the thread that runs the writer, and the finding about a copy that is behind |
//! | `writer` | when the log grows, and when a new generation replaces it |
//! | `base` | the thread that writes a base |
//! | `disks` | which data disks may take the copy |
//! | `tap` | the queue of the tables' changes |
//! | `log` | the format of those changes |
//! | `files` | one copy's directory |
//! | `assemble` | a restore's merge of copies into a backup |
//!
//! Invariants:
//! * No commit waits for the data disk. If the queue overflows, the next generation closes the gap.
//! * A copy is always a state that the two tables really had together.
//! * A copy holds only rows, so it has no signing key. It is inside a storage node's store, and shares that store's encryption.
//! * Only a server that is level with its leaders replaces a copy.

mod assemble;
mod base;
mod copier;
mod disks;
mod files;
mod log;
mod tap;
#[cfg(test)]
mod tests;
mod writer;

pub use assemble::{AssembleError, Source, assemble};
pub(crate) use copier::{Copier, Running};
pub(crate) use disks::Disks;
pub use files::{CopyDirectory, copies_in};
pub(crate) use tap::Tap;
pub(crate) use writer::Standing;
