//! Learns the rate limits of the volumes that a slice serves, and holds their sessions to the node's rate caps.
//!
//! Each heartbeat names the volumes in use, and its answer has their limits. So a node knows only the limits that it
//! needs.

use crate::shared_limits::SharedLimits;
use holdfast_types::limits::{NODE_HEARTBEAT, SESSION_RENEWAL};
use holdfast_types::{Instant, VolumeId};
use holdfast_wire::chunk::{ChunkOp, ChunkRequest, Refusal};
use holdfast_wire::rate_cap::{self, VOLUMES_IN_USE_MAX, VolumeRates, VolumesInUse};
use holdfast_wire::rates::{Rates, Resource};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long after its last request a volume counts as in use: until a few heartbeats have named it.
const IN_USE: Duration = NODE_HEARTBEAT.saturating_mul(4);
/// The same for a volume with limits, so that a pause between floods does not make the node forget them.
const LIMITED_IN_USE: Duration = Duration::from_mins(10);

/// The time from learning that a volume has limits to enforcing them. Its mounts learn of them with their next renewals,
/// and until then would use up the slack that their buffers need.
const LIMITS_NEWS_GRACE: Duration = SESSION_RENEWAL.saturating_add(Duration::from_secs(2));

#[derive(Debug)]
struct Served {
    last_request: Instant,
    /// With the time from which they are enforced.
    rates: Option<(Rates, Instant)>,
}

/// The volumes that a slice has lately served.
#[derive(Debug, Default)]
pub(crate) struct ServedVolumes {
    volumes: BTreeMap<VolumeId, Served>,
}

impl ServedVolumes {
    /// Charges a request of a session of `volume`.
    ///
    /// # Errors
    /// A refusal that makes the mount retry, if the session is over its rate cap.
    pub(crate) fn admit(
        &mut self,
        shared: &mut SharedLimits,
        volume: VolumeId,
        request: &ChunkRequest,
        payload_bytes: usize,
        now: Instant,
    ) -> Result<(), Refusal> {
        let served = self.volumes.entry(volume).or_insert(Served { last_request: now, rates: None });
        served.last_request = now;
        let Some((rates, _)) = served.rates.as_ref().filter(|(_, from)| now >= *from) else { return Ok(()) };
        let request_itself = (Resource::Requests, 1);
        let costs: &[(Resource, u64)] = match request.op {
            ChunkOp::Write { .. } | ChunkOp::Patch { .. } => {
                &[request_itself, (Resource::WriteBytes, payload_bytes as u64)]
            }
            // A copy comes here again as a write.
            ChunkOp::Read { length, .. } | ChunkOp::ReadUnless { length, .. } | ChunkOp::Copy { length, .. } => {
                &[request_itself, (Resource::ReadBytes, length.into())]
            }
            // One call can cause any number of the others, such as one for each chunk of a hole.
            _ => return Ok(()),
        };
        let admitted = shared.rate_caps(|rate_caps| rate_caps.admit(request.session, rates, costs, now));
        admitted.map_err(|resource| Refusal::NotServing { reason: rate_cap::refusal(resource) })
    }

    /// For a heartbeat.
    pub(crate) fn in_use(&self) -> VolumesInUse {
        VolumesInUse(self.volumes.keys().take(VOLUMES_IN_USE_MAX).copied().collect())
    }

    /// Takes the answer to a heartbeat, and forgets the volumes that are no longer in use.
    pub(crate) fn learn(&mut self, VolumeRates(all): &VolumeRates, now: Instant) {
        self.volumes.retain(|volume, served| {
            let from = served.rates.map_or(now + LIMITS_NEWS_GRACE, |(_, from)| from);
            served.rates = all.get(volume).map(|rates| (*rates, from));
            now.since(served.last_request) < if served.rates.is_some() { LIMITED_IN_USE } else { IN_USE }
        });
    }
}
