//! Tagged extensions: how a record grows without a new layout.
//!
//! Postcard is positional, so a released struct cannot gain a field. A record that may grow ends in [`Extensions`]
//! instead: a count, then pairs of a tag and length-prefixed bytes, in the order of the tags. Without extensions that
//! is one byte.
//!
//! Invariants:
//! * A build that does not know a tag skips its bytes, and writes them back unchanged when it stores or forwards the
//!   record.
//! * A tag is never reused, and its type never changes after a release.

use crate::codec::{self, CodecError};
use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Every tag in use. All records share one range of numbers.
pub mod tag {
    /// [`crate::upgrade::TakeoverFailure`]
    pub const TAKEOVER_FAILURE: u16 = 1;
    /// [`crate::evidence::NodeEvidence`]
    pub const NODE_EVIDENCE: u16 = 10;
    /// [`crate::evidence::DiskFaults`]
    pub const DISK_FAULTS: u16 = 11;
    /// [`crate::evidence::JournalPositions`]
    pub const JOURNAL_POSITIONS: u16 = 12;
    /// [`crate::history::TimelinePoint`]
    pub const TIMELINE_POINT: u16 = 13;
    /// [`crate::history::EarlierApplied`]
    pub const EARLIER_APPLIED: u16 = 14;
    /// [`crate::fences::OpenFences`]
    pub const OPEN_FENCES: u16 = 20;
    /// [`crate::reach::PathTimes`]
    pub const PATH_TIMES: u16 = 21;
    /// [`crate::history::Watermark`]
    pub const WATERMARK: u16 = 22;
    /// [`crate::rate_cap::VolumesInUse`]
    pub const VOLUMES_IN_USE: u16 = 23;
    /// [`crate::rate_cap::VolumeRates`]
    pub const VOLUME_RATES: u16 = 24;
    /// [`crate::pools::Pools`]
    pub const POOLS: u16 = 30;
    /// [`crate::shards::HeldShard`]
    pub const HELD_SHARD: u16 = 40;
    /// [`crate::shards::ShardWitness`]
    pub const SHARD_WITNESS: u16 = 41;
    /// [`crate::shards::ShardList`]
    pub const SHARD_LIST: u16 = 42;
    /// [`crate::hosts::HostList`]
    pub const HOST_LIST: u16 = 72;
    /// [`crate::hosts::TokenMakers`]
    pub const TOKEN_MAKERS: u16 = 73;
    /// [`crate::audit::AuditReport`]
    pub const AUDIT_REPORT: u16 = 25;
    /// [`crate::audit::AuditOrders`]
    pub const AUDIT_ORDERS: u16 = 26;
    /// [`crate::health::Health`]
    pub const HEALTH: u16 = 80;
    /// [`crate::health::DiskReports`]
    pub const DISK_REPORTS: u16 = 81;
    /// [`crate::loss::KeptReplicas`]
    pub const KEPT_REPLICAS: u16 = 82;
    /// [`crate::health::MisplacedDisks`]
    pub const MISPLACED_DISKS: u16 = 83;
    // 150 is retired: releases before 0.6.0 send it in the answer to a heartbeat.
    /// [`crate::footprint::ResumeRule`]
    pub const RESUME_RULE: u16 = 160;
    /// [`crate::map::SealingKey`]
    pub const SEALING_KEY: u16 = 198;
    /// [`crate::encryption::BlankPlainDisks`]
    pub const BLANK_PLAIN_DISKS: u16 = 199;
}

/// A value that travels or is stored under a tag.
pub trait Extension: Serialize + DeserializeOwned {
    /// Its number in [`tag`].
    const TAG: u16;
}

/// The extensions of one record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extensions(BTreeMap<u16, Bytes>);

impl Extensions {
    /// The extension of a type, if the record has it.
    ///
    /// # Errors
    /// [`CodecError`] if the bytes under its tag are not of that type.
    pub fn get<T: Extension>(&self) -> Result<Option<T>, CodecError> {
        self.0.get(&T::TAG).map(|bytes| codec::decode(bytes)).transpose()
    }

    /// Adds or replaces an extension.
    pub fn set<T: Extension>(&mut self, value: &T) {
        self.0.insert(T::TAG, codec::encode(value));
    }

    /// The same extensions and one more.
    #[must_use]
    pub fn with<T: Extension>(mut self, value: &T) -> Self {
        self.set(value);
        self
    }

    /// Removes the extension of a type.
    pub fn remove<T: Extension>(&mut self) {
        self.0.remove(&T::TAG);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Known(u32);
    impl Extension for Known {
        const TAG: u16 = 60_000;
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Later(String, Vec<u64>);
    impl Extension for Later {
        const TAG: u16 = 59_999;
    }

    #[test]
    fn an_unknown_tag_is_skipped_and_preserved() {
        let later = Later("x".into(), vec![1, 2]);
        let written = codec::encode(&(Extensions::default().with(&Known(1)).with(&later), 77u8));
        // An older build changes what it knows and writes the record back.
        let (mut read, next): (Extensions, u8) = codec::decode(&written).unwrap();
        assert_eq!((read.get().unwrap(), next), (Some(Known(1)), 77));
        read.set(&Known(2));
        let mut again: Extensions = codec::decode(&codec::encode(&read)).unwrap();
        assert_eq!((again.get().unwrap(), again.get().unwrap()), (Some(Known(2)), Some(later)));
        again.remove::<Known>();
        assert_eq!(again.get::<Known>().unwrap(), None);
    }

    #[test]
    fn no_extensions_take_one_byte() {
        assert_eq!(codec::encode(&Extensions::default())[1..], [0]);
    }
}
