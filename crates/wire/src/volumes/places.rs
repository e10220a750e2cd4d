//! The pools and numbers of replicas that a volume had before it [moved](crate::moves).
//!
//! A storage class or a Compose file goes on naming them, so the plugins accept them for the volume, for its snapshots,
//! and for the clones of those. They decide nothing about where data is stored.

use crate::lineage::VOLUME_LABEL;
use crate::volume::Labels;

/// The label of a volume or a snapshot, with words such as `pool=hdd replicas=3`.
const LABEL: &str = "holdfast.io/former-places";
/// The word that matches every place.
const UNKNOWN: &str = "unknown";
/// A longer value becomes [`UNKNOWN`]. The plugins leave twice as much room in a volume's labels.
const BYTES_MAX: usize = 256;

/// A volume's former places. Empty if neither it nor the source of its contents has moved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FormerPlaces(Vec<String>);

impl FormerPlaces {
    /// Those of the volume or snapshot with these labels.
    pub fn of(labels: &Labels) -> Self {
        match labels.get(LABEL) {
            Some(words) => Self(words.split(' ').map(str::to_owned).collect()),
            // A move at feature level 3 records no place.
            None if labels.contains_key(VOLUME_LABEL) => Self(vec![UNKNOWN.into()]),
            None => Self::default(),
        }
    }

    /// Stores them in labels.
    pub fn write(&self, labels: &mut Labels) {
        let words = self.0.join(" ");
        if !words.is_empty() {
            labels.insert(LABEL.into(), if words.len() > BYTES_MAX { UNKNOWN.into() } else { words });
        }
    }

    /// Adds a place.
    pub fn add(&mut self, pool: &str, replicas: u32) {
        for word in [format!("pool={pool}"), format!("replicas={replicas}")] {
            if !self.has(&word) {
                self.0.push(word);
            }
        }
    }

    /// Whether the volume may have been in the pool with this name.
    pub fn has_pool(&self, pool: &str) -> bool {
        self.has(&format!("pool={pool}"))
    }

    /// Whether it may have had this number of replicas.
    pub fn has_replicas(&self, replicas: u32) -> bool {
        self.has(&format!("replicas={replicas}"))
    }

    fn has(&self, word: &str) -> bool {
        self.0.iter().any(|own| own == word || own == UNKNOWN)
    }
}
