//! The reads of a namespace.

use crate::guard::Intent;
use crate::lock::Lock;
use crate::open::Access;
use bytes::Bytes;
use holdfast_types::{FileName, InodeId, LogIndex};
use serde::{Deserialize, Serialize};

/// Read operations on a namespace; answered from a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Query {
    /// One entry. Answer: `Entry`.
    Lookup {
        /// Directory.
        parent: InodeId,
        name: FileName,
    },
    /// Attributes. Answer: `Attributes`.
    GetAttributes { inode: InodeId },
    /// Entries after a position, in stable order. Answer: `Directory`.
    ReadDirectory {
        /// Directory.
        inode: InodeId,
        /// 0 to start, or the `cookie` of the entry to continue after.
        after: u64,
        /// Maximum number of entries (1 to 10,000).
        limit: u32,
        /// With the attributes of each (`readdirplus`).
        plus: bool,
    },
    /// Target of a symlink. Answer: `Bytes`.
    ReadLink {
        /// The symlink.
        inode: InodeId,
    },
    /// Value of an extended attribute. Answer: `Bytes`.
    GetXattr {
        inode: InodeId,
        /// Which attribute.
        name: Bytes,
    },
    /// Names of extended attributes. Answer: `Names`.
    ListXattrs { inode: InodeId },
    /// Totals of the volume, for `statfs(2)`. Answer: `VolumeUsage`.
    StatVolume,
    /// Waits until `trim_from` of an inode is clear. Answer: `Attributes`.
    AwaitTrim { inode: InodeId },
    /// Waits until no other session blocks opening a file. Grants nothing: the open may still be refused. Answer:
    /// `Done`, or `Busy` once the policy's wait is over and every blocking session has since shown that it is alive.
    AwaitOpen {
        inode: InodeId,
        /// The access mode.
        access: Access,
        /// How long the requester has already waited, in milliseconds.
        waited_ms: u32,
    },
    /// Finds another owner's lock that conflicts with this one. Answer: `Conflict`.
    TestLock {
        /// On which inode.
        inode: InodeId,
        lock: Lock,
    },
    /// Waits until no lock conflicts with this one. Does not grant it. Answer: `Done`, or `Deadlock`.
    AwaitLock {
        /// On which inode.
        inode: InodeId,
        lock: Lock,
    },
    // ---- protocol level 2 ----
    /// Lists the session's write leases, for a worker that takes over from another. Answer: `Leases`.
    ListLeases,
    /// Tells the leader that the session has done what `Event::RecordLocks` asks for. Answer: `Done`.
    LocksRecorded {
        /// The event's number.
        number: u64,
    },
    /// Tells the leader that the session has done what `Event::Flush` asks for. Answer: `Done`.
    Flushed {
        /// The event's number.
        number: u64,
    },
    /// Tells the leader that the session has done what `Event::Pause` asks for, and waits until that pause is over.
    /// The session must change nothing until it has the answer, `Unpaused`, from this leader or a later one.
    Paused {
        /// The event's number.
        number: u64,
    },
    // ---- feature level 3 ----
    /// `AwaitOpen` for anything that a policy or a guard can refuse. Answer: `Done`, `Busy` or `TextBusy`.
    AwaitAccess {
        inode: InodeId,
        /// What was refused.
        intent: Intent,
        /// How long the requester has already waited, in milliseconds.
        waited_ms: u32,
    },
    /// Waits until another session changes the size of a file that this one has open, or until the deadline. Needs
    /// feature level 3. Answer: `Grown`.
    AwaitGrowth {
        /// The session's kernel has the sizes that were announced up to this index.
        seen: LogIndex,
    },
    /// Charges the volume's rate limits. Answer: `Allowed`.
    Spent(crate::rates::Spent),
    // ---- feature level 4 ----
    /// Finds the files that no session can have written since their leases ended, and leases their data again.
    /// Answer: `Leases`, with those files.
    Revalidate {
        /// At most [`crate::lease::BATCH_MAX`], each with an index at which this session had a lease on its data.
        files: Vec<(InodeId, LogIndex)>,
    },
    // ---- feature level 5 ----
    /// `GetAttributes`, before the session changes a file's bytes without a lease. It waits until each other session that
    /// holds the file has answered, or is fenced. Answer: `Attributes`.
    Take {
        /// Which file.
        inode: InodeId,
    },
    /// `GetAttributes`, before a read that starts again because its file was cut meanwhile. The grant of a turn looks like
    /// a cut, so the leader grants none for a while. Answer: `Attributes`.
    Reread {
        /// Which file.
        inode: InodeId,
    },
    /// Subscribes to the volume's changes, and waits for the next ones or until the deadline. Answer: `Changes`.
    AwaitChanges {
        /// The session has dealt with the changes up to here. `None` asks only for the current position.
        after: Option<crate::changes::Cursor>,
    },
    /// Does what `Event::Watched` asks for. Answer: `Done`.
    ReportWrites(crate::changes::WriteReport),
    /// Reads without a lease. Answer: that of the ordinary query.
    Peek(crate::changes::Peek),
    // ---- feature level 6 ----
    /// `AwaitChanges`, without the changes that are known to concern none of some inodes, nor a name in them.
    AwaitChangesOf {
        /// The session has dealt with the changes up to here.
        after: crate::changes::Cursor,
        /// The inodes. Without any, the answer has only the position and whether there is a gap.
        interest: crate::changes::Interest,
    },
}

impl crate::changes::Peek {
    /// The ordinary query that reads the same.
    pub fn query(&self) -> Query {
        match self.clone() {
            Self::Lookup(crate::changes::Name { parent, name }) => Query::Lookup { parent, name },
            Self::Attributes(inode) | Self::Settled(inode) | Self::Closed(inode) => Query::GetAttributes { inode },
            Self::Listing { directory, after, limit } => {
                Query::ReadDirectory { inode: directory, after, limit, plus: true }
            }
            Self::Entries { directory, after, limit, .. } => {
                Query::ReadDirectory { inode: directory, after, limit, plus: false }
            }
        }
    }
}

impl Query {
    /// The inode that the query reads, or `None` if it reads only the volume or the session.
    pub fn inode(&self) -> Option<InodeId> {
        match self {
            Self::Lookup { parent: inode, .. }
            | Self::GetAttributes { inode }
            | Self::Take { inode }
            | Self::Reread { inode }
            | Self::ReadDirectory { inode, .. }
            | Self::ReadLink { inode }
            | Self::GetXattr { inode, .. }
            | Self::ListXattrs { inode }
            | Self::AwaitTrim { inode }
            | Self::AwaitOpen { inode, .. }
            | Self::AwaitAccess { inode, .. }
            | Self::TestLock { inode, .. }
            | Self::AwaitLock { inode, .. } => Some(*inode),
            Self::Peek(peek) => peek.query().inode(),
            Self::StatVolume
            | Self::AwaitGrowth { .. }
            | Self::AwaitChanges { .. }
            | Self::AwaitChangesOf { .. }
            | Self::ReportWrites(_)
            | Self::Spent(_)
            | Self::Revalidate { .. }
            | Self::ListLeases
            | Self::LocksRecorded { .. }
            | Self::Flushed { .. }
            | Self::Paused { .. } => None,
        }
    }
}
