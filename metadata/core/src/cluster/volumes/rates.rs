//! Looks up the rate limits of volumes.

use crate::cluster::Cluster;
use holdfast_types::VolumeId;
use holdfast_wire::rate_cap::{VOLUMES_IN_USE_MAX, VolumeRates, VolumesInUse};
use holdfast_wire::rates::Rates;

impl Cluster {
    /// The limits that are in force for a volume.
    pub(crate) fn rates(&self, volume: VolumeId) -> Rates {
        let entry = self.volumes.get(&volume);
        entry.and_then(|entry| Rates::of(&entry.labels).ok()).unwrap_or_default()
    }

    /// The limits of the volumes that a storage node serves. `None` if they have none.
    pub(crate) fn rates_of(&self, VolumesInUse(volumes): &VolumesInUse) -> Option<VolumeRates> {
        let all = volumes.iter().take(VOLUMES_IN_USE_MAX).map(|volume| (*volume, self.rates(*volume)));
        Some(VolumeRates(all.filter(|(_, rates)| rates.limits_any()).collect())).filter(|found| !found.0.is_empty())
    }
}
