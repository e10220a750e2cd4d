//! The specification of a requested volume.

use crate::error::VolumeError;
use holdfast_types::limits::VOLUME_NAME_BYTES_MAX;
use holdfast_wire::open::OpenPolicy;
use holdfast_wire::pools::Placement;
use holdfast_wire::rates::Rates;
use holdfast_wire::schedule::Schedule;
use holdfast_wire::volume::Limits;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// The largest volume size in bytes: 1 EiB. It exceeds any pool, and catches a wrong unit.
pub const BYTES_MAX: u64 = 1 << 60;

/// A range of acceptable sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// The minimum in bytes; 0 means none.
    pub required: u64,
    /// The maximum in bytes; 0 means none.
    pub limit: u64,
}

impl Capacity {
    /// Validates a range from an orchestrator.
    ///
    /// # Errors
    /// [`VolumeError::OutOfRange`] if the range is empty.
    pub fn new(required: i64, limit: i64) -> Result<Self, VolumeError> {
        let out = |reason: String| Err(VolumeError::OutOfRange { reason });
        let (Ok(required), Ok(limit)) = (u64::try_from(required), u64::try_from(limit)) else {
            return out(format!("sizes must not be negative: {required} bytes required, limit {limit}"));
        };
        if limit > 0 && required > limit {
            return out(format!("the required {required} bytes exceed the limit of {limit}"));
        }
        if required > BYTES_MAX {
            return out(format!("the required {required} bytes exceed the maximum volume size of {BYTES_MAX}"));
        }
        Ok(Self { required, limit })
    }

    /// The size that a new volume gets. `None` means no limit.
    pub fn chosen(self) -> Option<u64> {
        match self {
            Self { required: 0, limit: 0 } => None,
            Self { required: 0, limit } => Some(limit.min(BYTES_MAX)),
            Self { required, .. } => Some(required),
        }
    }

    /// Like [`Self::chosen`], for a clone that needs `least` bytes.
    pub(crate) fn chosen_for(self, least: u64) -> Result<Option<u64>, VolumeError> {
        let most = self.required.max(self.limit);
        if most > 0 && most < least {
            let reason = format!("{most} bytes are too few for a clone of this source; ask for at least {least}");
            return Err(VolumeError::OutOfRange { reason });
        }
        Ok(self.chosen().map(|bytes| bytes.max(least)))
    }

    /// Whether a volume of this size (`None`: no limit) is acceptable.
    pub fn admits(self, bytes: Option<u64>) -> bool {
        match bytes {
            // An unlimited volume satisfies any minimum and exceeds any maximum.
            None => self.limit == 0,
            Some(bytes) => bytes >= self.required && (self.limit == 0 || bytes <= self.limit),
        }
    }
}

/// Where a clone's contents come from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// A snapshot, by its id or as `VOLUME@NAME`.
    Snapshot(String),
    /// A volume, by its name in the cluster.
    Volume(String),
}

/// A requested volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeSpec {
    /// The orchestrator's unique name for the volume; [`volume_name`] gives its name in the cluster.
    pub name: String,
    /// The acceptable sizes.
    pub capacity: Capacity,
    /// The inode limit.
    pub inodes: Option<u64>,
    /// Its pool and its number of replicas. A clone has those of its source.
    pub placement: Placement,
    /// The default open policy of its files.
    pub open: OpenPolicy,
    /// Its snapshots and backups, which the cluster takes.
    pub schedule: Schedule,
    /// Its rate limits.
    pub rates: Rates,
    /// Its mounts show its snapshots in `.snapshots`.
    pub browse_snapshots: bool,
    /// Its deletion purges it at once, whatever the cluster's retention.
    pub is_unretained: bool,
    /// The orchestrator's further parameters. A repeated request must match them.
    pub parameters: BTreeMap<String, String>,
    /// For an inline volume, the node of its pod.
    pub ephemeral_on: Option<String>,
}

impl VolumeSpec {
    /// The limits of the new volume.
    pub fn limits(&self) -> Limits {
        Limits { bytes: self.capacity.chosen(), inodes: self.inodes }
    }
}

/// Reads a setting that is on or off.
///
/// # Errors
/// A message that states the valid values.
pub fn parse_switch(text: &str) -> Result<bool, String> {
    match text.trim().to_lowercase().as_str() {
        "on" | "true" | "yes" => Ok(true),
        "off" | "false" | "no" => Ok(false),
        _ => Err(format!("{text:?} is not on, off, true or false")),
    }
}

/// Maps an orchestrator's volume name to a name in the cluster. Plain names stay, other bytes are escaped as `%XX`, and
/// a result that is too long becomes a digest. Different names never collide.
///
/// # Errors
/// [`VolumeError::Invalid`] for an empty name.
pub fn volume_name(asked: &str) -> Result<String, VolumeError> {
    if asked.is_empty() {
        return Err(VolumeError::Invalid { reason: "a volume must have a name".into() });
    }
    let mut name = String::with_capacity(asked.len());
    for (at, byte) in asked.bytes().enumerate() {
        // Not as the first byte: `-` looks like a command-line option, and `.` is reserved for internal names.
        let plain = byte.is_ascii_alphanumeric() || byte == b'_' || (at > 0 && matches!(byte, b'-' | b'.'));
        if plain {
            name.push(char::from(byte));
        } else {
            write!(name, "%{byte:02X}").expect("a string takes everything");
        }
    }
    if name.len() > VOLUME_NAME_BYTES_MAX {
        // No escaped name contains `%%`.
        name = format!("%%{}", blake3::hash(asked.as_bytes()).to_hex());
    }
    Ok(name)
}

/// The names of the internal volumes that hold the node registry begin with this.
pub(crate) const NODES_PREFIX: &str = ".nodes-";

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn plain_names_are_kept_and_names_never_collide() {
        assert_eq!(volume_name("pvc-0a1B_2.c").expect("plain"), "pvc-0a1B_2.c");
        assert_eq!(volume_name("x".repeat(128).as_str()).expect("plain"), "x".repeat(128));
        let long = "/".repeat(128);
        let names = ["a/b", "a%2Fb", "-a", ".a", "a b", "%", "%%", "ä", &long, &format!("{long}/"), "a,b", "a\0b"];
        let mapped: BTreeSet<String> = names.iter().map(|name| volume_name(name).expect("a name")).collect();
        assert_eq!(mapped.len(), names.len(), "{mapped:?}");
        for name in &mapped {
            assert!(name.len() <= VOLUME_NAME_BYTES_MAX && !name.contains(['/', '\0', ' ', ',']), "{name}");
            assert!(!name.starts_with(['-', '.']), "{name}");
        }
        assert!(matches!(volume_name(""), Err(VolumeError::Invalid { .. })));
    }

    #[test]
    fn size_is_chosen_from_and_checked_against_its_range() {
        let range = |required, limit| Capacity::new(required, limit);
        for (required, limit) in [(-1, 0), (0, -1), (2, 1), (i64::MAX, 0)] {
            assert!(matches!(range(required, limit), Err(VolumeError::OutOfRange { .. })), "{required} {limit}");
        }
        let table = [
            ((0, 0), None, vec![None, Some(1)], vec![]),
            ((10, 0), Some(10), vec![None, Some(10), Some(11)], vec![Some(9)]),
            ((0, 10), Some(10), vec![Some(1), Some(10)], vec![None, Some(11)]),
            ((5, 10), Some(5), vec![Some(5), Some(10)], vec![None, Some(4), Some(11)]),
        ];
        for ((required, limit), chosen, good, bad) in table {
            let range = range(required, limit).expect("a range");
            assert_eq!(range.chosen(), chosen);
            assert!(good.into_iter().all(|bytes| range.admits(bytes)), "{range:?}");
            assert!(!bad.into_iter().any(|bytes| range.admits(bytes)), "{range:?}");
        }
    }
}
