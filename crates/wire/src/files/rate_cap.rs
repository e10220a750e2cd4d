//! What one server lets one session do on a volume with rate limits.
//!
//! Mounts keep to the limits by themselves ([`crate::rates`]). The rate cap stops one that does not, because it is old
//! or modified. It leaves room for all that a mount may have buffered, so that it delays no flush of a mount that does.

use crate::async_ops::ASYNC_OPS_MAX;
use crate::extensions::{Extension, tag};
use crate::rates::{Rates, Resource, amount_in};
use holdfast_types::bucket::{Bucket, Flow};
use holdfast_types::{Instant, SessionId, VolumeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A rate cap is this many times the limit. The rest is for retries and read-ahead.
const FACTOR: u64 = 2;
/// A rate cap's burst exceeds the volume's by this time, and by one of the amounts below.
const SLACK: Duration = Duration::from_secs(30);
/// A mount's default write buffer.
const SLACK_BYTES: u64 = 256 << 20;
/// The most volumes in one heartbeat. An estimate: more than one node serves within a heartbeat's interval.
pub const VOLUMES_IN_USE_MAX: usize = 4096;

/// In a heartbeat: the volumes that the node has lately served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumesInUse(pub BTreeSet<VolumeId>);

impl Extension for VolumesInUse {
    const TAG: u16 = tag::VOLUMES_IN_USE;
}

/// In the answer: the limits of those that have any.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRates(pub BTreeMap<VolumeId, Rates>);

impl Extension for VolumeRates {
    const TAG: u16 = tag::VOLUME_RATES;
}

/// A server's buckets for the sessions of volumes with limits.
#[derive(Debug, Default)]
pub struct RateCaps {
    buckets: BTreeMap<(SessionId, Resource), Bucket>,
}

impl RateCaps {
    /// Charges a request, unless its session is over the rate cap of a resource that it needs.
    ///
    /// # Errors
    /// That resource.
    pub fn admit(
        &mut self,
        session: SessionId,
        rates: &Rates,
        costs: &[(Resource, u64)],
        now: Instant,
    ) -> Result<(), Resource> {
        for (resource, _) in costs {
            let Some(flow) = rate_cap(rates, *resource) else { continue };
            let bucket = self.buckets.entry((session, *resource)).or_insert_with(|| Bucket::new(flow, now));
            bucket.advance(flow, now);
            if bucket.is_in_debt() {
                return Err(*resource);
            }
        }
        for (resource, amount) in costs.iter().filter(|(resource, _)| rates.get(*resource).is_some()) {
            self.buckets.entry((session, *resource)).and_modify(|bucket| _ = bucket.charge(*amount));
        }
        Ok(())
    }

    /// Forgets a session that has ended.
    pub fn forget(&mut self, session: SessionId) {
        for resource in Resource::ALL {
            self.buckets.remove(&(session, resource));
        }
    }
}

fn rate_cap(rates: &Rates, resource: Resource) -> Option<Flow> {
    let per_second = rates.get(resource)?.saturating_mul(FACTOR);
    let buffered = if resource.is_bytes() { SLACK_BYTES } else { ASYNC_OPS_MAX as u64 };
    Some(Flow { per_second, capacity: amount_in(rates.burst() + SLACK, per_second).saturating_add(buffered) })
}

/// The reason that a server gives for a refusal. The mount retries.
pub fn refusal(resource: Resource) -> String {
    format!("this mount is far above its volume's {}; upgrade it, or raise the limit", resource.name())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_session_gets_its_slack_and_then_twice_the_limit() {
        let rates = Rates::default().with(Resource::WriteBytes, Some(MIB));
        let mut rate_caps = RateCaps::default();
        let mut flood = |session, resource, second| {
            let now = Instant(0) + Duration::from_secs(second);
            let costs = [(Resource::Requests, 1), (resource, MIB)];
            (0..1000).filter(|_| rate_caps.admit(SessionId(session), &rates, &costs, now).is_ok()).count()
        };
        assert_eq!(flood(1, Resource::WriteBytes, 0), 256 + 62 + 1);
        assert_eq!(flood(1, Resource::WriteBytes, 10), 20);
        assert_eq!(flood(1, Resource::ReadBytes, 10), 1000, "reads have no limit");
        assert_eq!(flood(2, Resource::WriteBytes, 10), 256 + 62 + 1, "each session has its own rate cap");
    }
}
