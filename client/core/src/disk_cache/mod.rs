//! The decisions of a host's disk cache. The shell and the simulator supply the files.
//!
//! The cache is never trusted. A read looks its blocks up first, and then sends their stamp to the storage node, which checks
//! the request as any other read. The core sees only the outcome, as an ordinary reply.
//!
//! | module | decides |
//! | --- | --- |
//! | `read` | what a read asks, whether cached bytes may answer it, and what it adds to the cache |
//! | `entry` | the layout of an entry, and when a new one replaces it |
//! | `eviction` | which entries go first |
//! | `reuse` | which entries count as hit although memory has answered the read |

mod entry;
mod eviction;
mod read;
mod reuse;
#[cfg(test)]
mod tests;

pub use entry::{Fill, HEADER_BYTES, Header, Update};
pub use eviction::{NOTE_HIT_EVERY, Usage, victims};
pub use read::{Cached, CachedRead, Step};
pub use reuse::Reuse;
