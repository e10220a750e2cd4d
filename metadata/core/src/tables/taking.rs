//! What shard 1 records to judge takings: who shares which log, recent removals of names, the sessions with
//! `strict_fence`, and recovered lengths. Feature level 5.
//!
//! All of it concerns sessions, so a metadata restore carries none of it over.

use super::{Key, Row};
use holdfast_types::{InodeId, LogIndex, SessionId, VolumeId};
use serde::{Deserialize, Serialize};

/// Facts about a volume's files and names, in a bounded number of slots. They are overwritten and never deleted.
pub(crate) const SLOT: u8 = 0x78;
/// Facts about sessions and whole volumes.
pub(crate) const CONDUCT: u8 = 0x79;

/// Slots per volume for each kind of fact, as for traces.
const SLOTS: u64 = 65_536;

/// The logs that share a slot, the one that was changed longest ago first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogsRow(pub(crate) Vec<(InodeId, Vec<Appender>)>);

impl Row for LogsRow {}

/// A session that had a file open for writing when another one appended to it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Appender {
    pub(crate) session: SessionId,
    /// The sessions that have appended during its present open.
    pub(crate) seen: Vec<SessionId>,
    /// Those of them after which it has appended itself.
    pub(crate) partners: Vec<SessionId>,
}

/// The removal of a name. Written only at feature level 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovalRow {
    /// The hash of the directory and the name.
    pub(crate) name: u64,
    /// What it named.
    pub(crate) inode: InodeId,
    pub(crate) at: LogIndex,
}

impl Row for RemovalRow {}

/// The last two sessions that have changed a volume, each with the index of that, the newest first. A volume has this
/// row from its first session with `strict_fence` on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangersRow(pub(crate) [(SessionId, LogIndex); 2]);

impl Row for ChangersRow {}

/// The files of an absent session that grew when the leader recovered their lengths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecoveredRow {
    pub(crate) lengths: Vec<(InodeId, u64)>,
    /// More files grew than the row lists.
    pub(crate) is_incomplete: bool,
}

impl Row for RecoveredRow {}

fn slot(volume: VolumeId, kind: u64, subject: u64) -> Vec<u8> {
    Key::of(SLOT).number(volume.0).number(kind * SLOTS + subject % SLOTS).done()
}

/// Key of the [`LogsRow`] that may list a file.
pub(crate) fn logs(volume: VolumeId, inode: InodeId) -> Vec<u8> {
    slot(volume, 0, inode.0)
}

/// Key of the [`RemovalRow`] that may have the last removal of a hashed name.
pub(crate) fn removed(volume: VolumeId, name: u64) -> Vec<u8> {
    slot(volume, 1, name)
}

/// Key of the [`RemovalRow`] that may have the last removal of an inode's hashed name after which it was made again.
pub(crate) fn remade(volume: VolumeId, name: u64, inode: InodeId) -> Vec<u8> {
    slot(volume, 2, name.wrapping_add(inode.0))
}

/// Key of the marker of a session that has sent `HonorPageGuards`. Feature level 6.
pub(crate) fn honors_page_guards(session: SessionId) -> Vec<u8> {
    Key::of(CONDUCT).number(4).number(session.0).done()
}

/// Key prefix of the markers of sessions with `strict_fence`.
pub(crate) fn all_strict() -> Vec<u8> {
    Key::of(CONDUCT).number(0).done()
}

/// Key of such a marker.
pub(crate) fn strict(session: SessionId) -> Vec<u8> {
    Key::of(CONDUCT).number(0).number(session.0).done()
}

/// Key of a volume's [`ChangersRow`].
pub(crate) fn changers(volume: VolumeId) -> Vec<u8> {
    Key::of(CONDUCT).number(1).number(volume.0).done()
}

/// Key of an absent session's [`RecoveredRow`].
pub(crate) fn recovered(session: SessionId) -> Vec<u8> {
    Key::of(CONDUCT).number(2).number(session.0).done()
}

/// Key of the index at which an absent session with `strict_fence` was last heard.
pub(crate) fn last_heard(session: SessionId) -> Vec<u8> {
    Key::of(CONDUCT).number(3).number(session.0).done()
}
