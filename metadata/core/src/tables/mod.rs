//! Rows and their keys, one file per record type.
//!
//! A key is the table's byte, then big-endian numbers (so that keys sort numerically), then names. Namespace keys end
//! with a layer ([`versions`]). A value is one version byte followed by postcard.
//!
//! | byte | shard | key after it | row |
//! | --- | --- | --- | --- |
//! | 0x00 | both | – | [`applied::AppliedRow`]: the applied position |
//! | 0x01 | 1 | volume, inode, layer | [`inode::InodeRow`] |
//! | 0x02 | 1 | volume, parent, name, layer | [`entry::EntryRow`] |
//! | 0x03 | 1 | volume, parent, cookie, layer | [`entry::CookieRow`] |
//! | 0x04 | 1 | volume, inode, name, layer | extended attribute: raw bytes |
//! | 0x05 | 1 | volume, inode, layer | symlink target: raw bytes |
//! | 0x06 | 1 | volume, inode, session | opener: empty (reader), `w` (writer), or `d`, index and time (delegation) |
//! | 0x07 | 1 | session, volume, inode | opener by session: the time of the open |
//! | 0x08 | 1 | volume, inode | orphan: empty, or `n` if it may be given a name |
//! | 0x09 | 1 | session, volume, inode | size reservation: empty, or the ended writer if the service took it over |
//! | 0x0a | 1 | family, inode, generation, and the layer if it is not 0 | [`purge::PurgeRow`] |
//! | 0x0b | 1 | volume, inode | [`purge::TrimRow`] |
//! | 0x0c | 1 | volume | [`volume::VolumeRow`] (hot) |
//! | 0x0d | 1 | session | [`session::SessionRow`] (hot) |
//! | 0x0e | 1 | session, sequence | [`answer::AnswerRow`] |
//! | 0x0f | 1 | session | [`answer::AnswersRow`] (hot) |
//! | 0x10 | 1 | session | [`session::EndedRow`] (hot) |
//! | 0x11 | 1 | – | [`session::EndedFloorRow`] (hot) |
//! | 0x12 | 1 | volume | [`volume::DroppedRow`] (hot) |
//! | 0x13 | both | – | [`members::MembersRow`]: the shard's raft configuration |
//! | 0x14 | 1 | – | too few servers have disk space: empty (hot) |
//! | 0x15 | 1 | volume, instance | [`session::GenerationRow`] |
//! | 0x16 | 1 | – | [`level::LevelRow`] (hot) |
//! | 0x17 | 1 | session | its root is squashed: empty (hot) |
//! | 0x18 | 1 | volume, inode, space, session, owner, last byte | [`lock::LockRow`] |
//! | 0x19 | 1 | session, volume, inode | [`lock::LocksRow`] |
//! | 0x1a | 1 | volume, inode | [`lease::LeaseRow`] |
//! | 0x1b | 1 | session, volume, inode | write lease by session: empty |
//! | 0x1c | 1 | 0 or 6 and volume, 1, 4 or 5 and session, 2 and position, 3 or 7 | the rows of [`absence`] (hot) |
//! | 0x1d | 1 | volume, slot | [`absence::UsesRow`] |
//! | 0x1e | 1 | volume | [`versions::MemberRow`] (hot) |
//! | 0x1f | 1 | family | [`versions::FamilyRow`] |
//! | 0x40 | 1 | volume, inode, limit, snapshot | [`blocks::PageRow`] |
//! | 0x41 | 1 | volume, inode | [`blocks::RecountRow`] |
//! | 0x42 | 1 | volume | [`blocks::SearchRow`] |
//! | 0x43 | 1 | session, family, inode, generation | staged content: empty |
//! | 0x20 | 0 | – | [`cluster::SettingsRow`] |
//! | 0x21 | 0 | node | [`cluster::NodeRow`] |
//! | 0x22 | 0 | group | [`cluster::GroupRow`] |
//! | 0x23 | 0 | session | [`cluster::LiveRow`] |
//! | 0x24 | 0 | volume | [`cluster::VolumeEntryRow`] |
//! | 0x25 | 0 | server | [`cluster::ServerRow`] |
//! | 0x26 | 0 | group | `cluster::LastWritableRow` |
//! | 0x27 | 0 | position | [`event::EventRow`] |
//! | 0x28 | 0 | code, NUL, subject | [`event::EventRow`]: the start of an open finding |
//! | 0x2f | 0 | – | [`cluster::PoolNamesRow`] |
//! | 0x38 | 0 | volume | [`deleted::DeletedRow`] |
//! | 0x39 | 0 | – | [`deleted::RetentionRow`] |
//! | 0x3a | 0 | family | [`snapshot::TreeRow`] |
//! | 0x3b | 0 | snapshot | [`snapshot::SnapshotRow`] |
//! | 0x30 | 0 | credential | [`credential::CredentialRow`] |
//! | 0x31 | 0 | session | [`credential::OwnerRow`] |
//! | 0x32 | 0 | volume, node | [`holdfast_wire::credential::Publication`] |
//! | 0x33 | 0 | volume | [`credential::CreatorRow`] |
//! | 0x34 | 0 | – | [`credential::UptimeRow`] |
//! | 0x50 | 0 | shard | [`shard::ShardRow`] |
//! | 0x51 | 0 | server | [`shard::HolderRow`] |
//! | 0x44 | 0 | volume, task | [`schedule::ProgressRow`] |
//! | 0x45 | 0 | name | [`holdfast_wire::scheduler::Target`] |
//! | 0x4d | 0 | volume | [`holdfast_wire::standby::Standby`] |
//! | 0x4e | 0 | id | [`schedule::TargetTaskRow`] |
//! | 0x4f | 0 | name of a target | [`schedule::RepositoryRow`] |
//! | 0x5a | 0 | volume | [`ceiling::CeilingRow`] |
//! | 0x5b | 0 | volume | [`moves::MoveRow`] |
//! | 0x5c | 1 | volume, inode, layer | lost file: empty |
//! | 0x5d | 0 | – | [`holdfast_wire::branches::Breaks`] |
//! | 0x5e | 0 | shard, group | [`loss::UnmarkedRow`] |
//! | 0x5f | 1 | volume, inode, generation | [`loss::TailRow`] |
//! | 0x68 | 1 | 0, volume and inode; 1 and session; or 2 and volume | the rows of [`kept`] (hot) |
//! | 0x70 | 0 | | [`hosts::RosterRow`] |
//! | 0x71 | 0 | host | [`holdfast_wire::hosts::Host`] |
//! | 0x78 | 1 | volume, slot | [`taking::LogsRow`] or [`taking::RemovalRow`] |
//! | 0x79 | 1 | 1 and volume; or 0, 2, 3 or 4 and session | the rows of [`taking`] about sessions and volumes |
//! | 0x7a | 1 | session, inode | [`overwrites::DeclaredRow`] (hot) |
//! | 0x7b | 1 | volume, inode, session | the same, of an ended session |
//! | 0x84 | 0 | place | [`schedule::PlaceRow`] |
//! | 0x85 | 0 | name of a target | [`holdfast_wire::repositories::Terms`] |
//! | 0x90 | 0 | – | [`keys::AuthoritiesRow`] |
//! | 0x91 | 0 | kind of holder, id | [`keys::HolderRow`] |
//! | 0x88 | 0 | – | [`timeline::TimelineRow`] |
//! | 0x89 | 0 | term | [`timeline::TermRow`] |
//! | 0x8a | 0 | node, disk | [`timeline::JournalRow`] |
//! | 0x98 | 0 | – | [`sealing::SealingRow`] |
//! | 0xa0 | 1 | 0 or 2, volume and session; or 1 or 3 and session | the rows of [`held`] about mounts (hot) |
//! | 0xa1 | 1 | volume, directory, layer | [`held::BelowRow`] |
//! | 0xa2 | 1 | volume, parent, name | [`held::RemovedRow`] |
//! | 0xa3 | 1 | maker, index, parent, name | removal of a held name: empty |

pub(crate) mod absence;
pub(crate) mod answer;
pub(crate) mod applied;
pub(crate) mod blocks;
pub(crate) mod ceiling;
pub(crate) mod cluster;
pub(crate) mod credential;
pub(crate) mod deleted;
pub(crate) mod entry;
pub(crate) mod event;
pub(crate) mod held;
pub(crate) mod hosts;
pub(crate) mod hot;
pub(crate) mod inode;
pub(crate) mod kept;
pub(crate) mod keys;
pub(crate) mod lease;
pub(crate) mod level;
pub(crate) mod lock;
pub(crate) mod loss;
pub(crate) mod mark;
pub(crate) mod members;
pub(crate) mod moves;
pub(crate) mod overwrites;
pub(crate) mod purge;
pub(crate) mod schedule;
pub(crate) mod sealing;
pub(crate) mod session;
pub(crate) mod shard;
pub(crate) mod snapshot;
pub(crate) mod taking;
pub(crate) mod timeline;
pub(crate) mod versions;
pub(crate) mod volume;

use bytes::Bytes;
use postcard::{DeserializerError, UnexpectedEnd};
use serde::{Serialize, de::DeserializeOwned};
use std::convert::Infallible;

/// Why a row cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowError {
    /// Written by a newer release.
    #[error("version {0} is unknown to this release")]
    Version(u8),
    /// Without a version byte.
    #[error("the row is empty")]
    Empty,
    /// Not decodable.
    #[error("the row is malformed: {0:?}")]
    Malformed(#[from] DeserializerError<UnexpectedEnd, Infallible>),
}

/// A record type.
pub(crate) trait Row: Serialize + DeserializeOwned {
    /// Version written by this build; older ones are converted in `decode` when there are any.
    const VERSION: u8 = 1;

    fn encode(&self) -> Bytes {
        encode(Self::VERSION, self)
    }

    /// Decodes a row.
    fn decode(bytes: &[u8]) -> Result<Self, RowError> {
        decode(Self::VERSION, bytes)
    }
}

fn encode(version: u8, value: &impl Serialize) -> Bytes {
    let mut buffer = Vec::with_capacity(64);
    buffer.push(version);
    // Rows are plain values of known length, which always encode.
    postcard::to_extend(value, &mut buffer).expect("rows always encode");
    buffer.into()
}

fn decode<T: DeserializeOwned>(expected: u8, bytes: &[u8]) -> Result<T, RowError> {
    match bytes.split_first() {
        Some((&version, rest)) if version == expected => Ok(postcard::from_bytes(rest)?),
        Some((&version, _)) => Err(RowError::Version(version)),
        None => Err(RowError::Empty),
    }
}

/// Builds a key.
pub(crate) struct Key(Vec<u8>);

impl Key {
    /// Starts a key in `table`.
    #[inline]
    pub(crate) fn of(table: u8) -> Self {
        let mut bytes = Vec::with_capacity(33);
        bytes.push(table);
        Self(bytes)
    }

    /// Appends a number.
    #[inline]
    pub(crate) fn number(mut self, number: u64) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    /// Appends a name.
    #[inline]
    pub(crate) fn name(mut self, name: &[u8]) -> Self {
        self.0.extend_from_slice(name);
        self
    }

    /// Returns the key's bytes.
    pub(crate) fn done(self) -> Vec<u8> {
        self.0
    }
}

/// The number at `position` in a key. Position 0 is the first number after the table's byte.
pub(crate) fn number_at(key: &[u8], position: usize) -> u64 {
    let from = 1 + 8 * position;
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&key[from..from + 8]);
    u64::from_be_bytes(bytes)
}

/// Asserts that a row survives a round trip, and that an unknown version is refused.
#[cfg(test)]
pub(crate) fn assert_round_trip<R: Row + PartialEq + std::fmt::Debug>(row: R) {
    let bytes = row.encode();
    assert_eq!(R::decode(&bytes).unwrap(), row);
    let mut other = bytes.to_vec();
    other[0] = 250;
    assert!(matches!(R::decode(&other), Err(RowError::Version(250))));
    assert!(R::decode(&[]).is_err());
}
