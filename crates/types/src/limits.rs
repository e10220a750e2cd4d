//! Shared limits and timeouts. Relations between them are checked at compile time.

use crate::units::{KIB, MIB};
use std::time::Duration;

/// Size of a chunk, the slice of a file that one group stores. Large enough that streaming needs few messages.
pub const CHUNK_BYTES: u64 = 4 * MIB;
/// Size of a block, the unit of checksums. Equal to the page size of the supported kernels.
pub const BLOCK_BYTES: u64 = 4 * KIB;
/// Blocks per chunk.
pub const CHUNK_BLOCKS: u64 = CHUNK_BYTES / BLOCK_BYTES;
/// Largest write or read in one data request, in bytes.
pub const DATA_REQUEST_BYTES_MAX: u64 = CHUNK_BYTES;
/// Largest message part of a frame, in bytes, excluding the payload.
pub const MESSAGE_BYTES_MAX: u64 = 16 * MIB;
/// Largest payload part of a frame, in bytes.
pub const PAYLOAD_BYTES_MAX: u64 = CHUNK_BYTES;
/// Fixed header of a frame, in bytes.
pub const FRAME_HEADER_BYTES: u64 = 96;

/// Longest file name, in bytes (POSIX NAME_MAX).
pub const NAME_BYTES_MAX: usize = 255;
/// Longest path and symbolic link target, in bytes (Linux PATH_MAX, with its final zero).
pub const PATH_BYTES_MAX: usize = 4096;
/// Largest extended attribute value, in bytes (Linux XATTR_SIZE_MAX).
pub const XATTR_VALUE_BYTES_MAX: usize = 64 * KIB as usize;
/// Longest extended attribute name, in bytes (Linux XATTR_NAME_MAX).
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// Most hard links of a file.
pub const LINKS_MAX: u32 = 1 << 31;
/// Maximum locks that one session may hold on one file; more are refused with `ENOLCK`. Chosen by eye: a database takes
/// a few, a test a few thousand.
pub const LOCKS_PER_FILE_MAX: u32 = 65_536;
/// Largest file, in bytes.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;
/// Longest volume name, in bytes.
pub const VOLUME_NAME_BYTES_MAX: usize = 128;

/// Maximum unacknowledged replies in one session's reply cache. Beyond it, the server applies back-pressure.
pub const ANSWERS_PER_SESSION_MAX: usize = 4096;
/// Maximum changed chunks that a group tracks, so that a member that was briefly away copies only those.
pub const GROUP_CHANGES_MAX: usize = 65_536;
/// Maximum replicas of a group.
pub const REPLICAS_MAX: usize = 7;
/// Minimum number of groups in a pool. The number is always a power of two.
pub const GROUPS_MIN: u32 = 1;
/// Maximum number of groups in a pool.
pub const GROUPS_MAX: u32 = 65_536;

/// A session that has not renewed for this long may lose its leases and locks to a session that requests them.
pub const SESSION_TTL: Duration = Duration::from_secs(10);
/// How often a session renews: a third of its TTL.
pub const SESSION_RENEWAL: Duration = Duration::from_millis(3_333);
/// Lifetime of a read lease on names and attributes. Shorter than [`SESSION_TTL`], because a host that dies holding a
/// read lease blocks conflicting changes for this long.
pub const LEASE_TTL: Duration = Duration::from_secs(4);
/// How often a session on a shared volume renews: a third of [`LEASE_TTL`].
pub const LEASE_RENEWAL: Duration = Duration::from_millis(1_333);
/// The most that two hosts' clocks may drift apart within one TTL.
pub const DRIFT_MARGIN: Duration = Duration::from_millis(500);
/// How long the client buffers a write before it flushes it.
pub const WRITEBACK_DELAY: Duration = Duration::from_secs(1);

/// A chunk records the last contended write of at most this many sessions. If a session's entry was dropped and its
/// reply is lost in a view change, its retry fails, because the chunk cannot show whether the write happened. Chosen by
/// eye: 2 KiB in a chunk's row.
pub const CONTENDERS_MAX: usize = 128;

/// Interval of the Raft leader's heartbeats.
pub const RAFT_HEARTBEAT: Duration = Duration::from_millis(100);
/// Minimum Raft election timeout. The maximum is twice this.
pub const RAFT_ELECTION_MIN: Duration = Duration::from_millis(500);

/// Interval of the storage nodes' heartbeats.
pub const NODE_HEARTBEAT: Duration = Duration::from_millis(500);
/// The leader removes a node from its views after this long without a heartbeat, measured in the leader's own ticks.
pub const NODE_TTL: Duration = Duration::from_millis(2500);
/// The leader removes a node after only this long without a heartbeat, if a peer has waited as long for it in vain.
/// A frozen node then stalls a busy writer for less than a second.
pub const NODE_SUSPECT_AFTER: Duration = Duration::from_millis(750);
/// How long a primary waits for a member before it requests the member's removal from the view.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// Default time after which an absent disk is marked out and its data is rebuilt on other disks.
pub const OUT_AFTER: Duration = Duration::from_mins(10);
/// When a group has lost all members of its last view, as in a power loss, and enough have returned to restart it: how
/// long the leader waits for the others, to spare them a resync.
pub const REFORM_TIMEOUT: Duration = Duration::from_secs(3);

const _: () = assert!(CHUNK_BYTES.is_multiple_of(BLOCK_BYTES));
const _: () = assert!(
    FRAME_HEADER_BYTES + MESSAGE_BYTES_MAX + PAYLOAD_BYTES_MAX <= u32::MAX as u64,
    "frame length travels as u32"
);
const _: () = assert!(SESSION_RENEWAL.as_millis() * 3 <= SESSION_TTL.as_millis());
const _: () =
    assert!(LEASE_RENEWAL.as_millis() * 3 <= LEASE_TTL.as_millis() && LEASE_TTL.as_millis() < SESSION_TTL.as_millis());
const _: () = assert!(NODE_HEARTBEAT.as_millis() * 4 <= NODE_TTL.as_millis(), "a node may lose a few heartbeats");

/// A volume's inode numbers stay below 2 to this power. The files in `.snapshots` get the next bit, so that each number
/// that a program sees is exact as a double, in which JavaScript keeps it.
pub const INODE_NUMBER_BITS: u32 = 52;
