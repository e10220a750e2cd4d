//! Shared leases: the right to keep in memory what the service has said of names and attributes, while several sessions have the volume.
//!
//! ```text
//! client                                leader of the volumes
//!   Renew { term, recalled } ───────────▶ counts the session's time afresh; what was called back up to `recalled` is given up
//!   ◀──────────── Renewed { recalls }     held until there is something to tell
//!   Query, Mutate ──────────────────────▶
//!   ◀──────────── Answer { leased }       what it says may be kept
//! ```
//! * A lease covers an inode: its attributes, access lists and extended attributes, and of a directory its entries, present and absent. Of a
//!   file that is *quiet*, which no other session has open for writing, it covers the bytes as well: it is called back before somebody opens
//!   the file for writing.
//! * It holds while the session has renewed within [`holdfast_types::limits::LEASE_TTL`], counted from when the renewal was sent, and with a
//!   leader of the same term.
//! * Whatever is called back is given up before the change that needs it is proposed.
//! * A session gives back what it has used least recently by asking for its recall. So a lease ends in one way only, and a grant that crosses
//!   the request is not struck from the leader's record while it is believed.
//! * A file that one session alone has open, for writing, is *delegated* to it ([`crate::metadata::Answer::delegated`]): that is in the log, and
//!   others wait until it is returned.

use holdfast_types::{FileName, InodeId};
use serde::{Deserialize, Serialize};

/// Leases given back with one renewal, at the most: a quarter of the recalls that a session may owe.
pub const UNUSED_MAX: usize = 1024;

/// What of an answer may be kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leased {
    /// All that it says, but for what it says of these inodes.
    pub but: Vec<InodeId>,
    /// A file that nobody else has open for writing: its bytes may be kept, too, for as long as what is said of it; and meanwhile it may be
    /// opened for reading without a word. When it is called back it is to be on record as open before it is given up.
    pub quiet: Option<InodeId>,
}

/// Something that a session must not serve from memory any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// Its number: rises within the term of a leader, from 1.
    pub number: u64,
    /// What.
    pub what: Recalled,
}

/// What is called back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recalled {
    /// One entry of a directory, whether it is complete, and its attributes. Its other entries stay.
    Entry {
        /// The directory.
        directory: InodeId,
        /// The name in it.
        name: FileName,
    },
    /// All that is known of an inode.
    Inode(InodeId),
    /// All that is known of the volume: the session keeps more than it may.
    Everything,
}
