//! One metadata server's copy of the signing keys, and its reading of the cluster's age.
//!
//! Invariants:
//! * Neither the authorities nor the age go back while the server runs.
//! * The age advances no faster than the fastest server's monotonic clock, and only while certificates can be renewed.

use holdfast_types::Instant;
use holdfast_wire::authority::{
    Bulletin, Change, Custody, Holder, LIFETIME_DEFAULT, LIFETIMES, Phase, Secret, Signing, Trust, Validity,
};
use std::time::Duration;

/// The most that the age advances between two calls of `count`. A longer gap means that the host was suspended.
const GAP_MAX: Duration = Duration::from_secs(10);

/// The signing keys and the age.
#[derive(Debug)]
pub struct Custodian {
    signing: Option<Signing>,
    age: Duration,
    /// When `age` was exact, if it is advancing.
    counted: Option<Instant>,
}

impl Custodian {
    /// Starts from what the server has stored. The age stands still until [`Self::count`].
    pub fn new(stored: Custody) -> Self {
        Self { signing: stored.signing, age: Duration::from_millis(stored.age_ms), counted: None }
    }

    /// The first state of a cluster that trusts `roots`, the text of a `ca.pem`, and has the key of one of them.
    pub fn first(roots: &str, key: Secret) -> Signing {
        let (generation, current) = Trust::parse_roots(roots);
        // A rotation appends the next authority, which must begin on a line of its own.
        let current = format!("{}\n", current.trim_end());
        let lifetime = LIFETIME_DEFAULT;
        let trust = Trust { generation, phase: Phase::Settled, version: 0, lifetime, current, next: None };
        Signing { trust, key, next_key: None }
    }

    fn age(&self, now: Instant) -> Duration {
        self.age + self.counted.map_or(Duration::ZERO, |counted| now.since(counted).min(GAP_MAX))
    }

    /// Advances the age, which goes on from here if the cluster has a quorum and a key.
    pub fn count(&mut self, now: Instant, has_quorum: bool) {
        self.age = self.age(now);
        self.counted = (has_quorum && self.signing.is_some()).then_some(now);
    }

    /// Takes whatever is newer in `other`. Returns whether the authorities have changed.
    pub fn merge(&mut self, now: Instant, other: Custody) -> bool {
        self.age = self.age(now).max(Duration::from_millis(other.age_ms));
        self.counted = self.counted.map(|_| now);
        let is_newer = other.signing.as_ref().map(|signing| &signing.trust) > self.trust();
        if is_newer {
            self.signing = other.signing;
        }
        is_newer
    }

    /// Everything, for another metadata server or the disk.
    pub fn custody(&self, now: Instant) -> Custody {
        Custody { signing: self.signing.clone(), age_ms: self.age(now).as_millis() as u64 }
    }

    /// The authorities, if the server has their keys.
    pub fn trust(&self) -> Option<&Trust> {
        self.signing.as_ref().map(|signing| &signing.trust)
    }

    /// The public part.
    pub fn bulletin(&self, now: Instant) -> Option<Bulletin> {
        Some(Bulletin { trust: self.trust()?.clone(), age: self.age(now).as_secs() })
    }

    /// The certificate and key of the authority that signs for `holder`.
    pub fn signer(&self, holder: Holder) -> Option<(&str, &Secret)> {
        let Signing { trust, key, next_key } = self.signing.as_ref()?;
        Some((trust.signer(holder), next_key.as_ref().filter(|_| trust.next_signs_for(holder)).unwrap_or(key)))
    }

    /// The validity of a certificate that is issued now. Only those of servers expire.
    pub fn validity(&self, now: Instant, holder: Holder, wall: u64) -> Option<Validity> {
        let lifetime = self.trust().filter(|_| holder.is_server())?.lifetime;
        Some(Validity { issued: self.age(now).as_secs(), lifetime, wall })
    }

    /// The state after an administrator's change. The caller stores it, and then merges it.
    ///
    /// # Errors
    /// Why the change is refused.
    pub fn changed(&self, version: u64, change: Change) -> Result<Signing, String> {
        let current = self.signing.clone().filter(|signing| signing.trust.version == version);
        let mut signing = current.ok_or("another command has changed the authority meanwhile; run this one again")?;
        let Signing { trust, key, next_key } = &mut signing;
        trust.version += 1;
        match (change, trust.phase) {
            (Change::Lifetime(seconds), _) if LIFETIMES.contains(&seconds) => trust.lifetime = seconds,
            (Change::Lifetime(_), _) => return Err("the lifetime must be between 10 s and 3650 d".into()),
            (Change::Announce { certificate, key }, Phase::Settled) => {
                trust.next = Some(certificate);
                *next_key = Some(key);
                trust.generation += 1;
                trust.phase = Phase::Announced;
            }
            (Change::Announce { .. }, _) => return Err("a rotation is in progress; finish it first".into()),
            (Change::Advance, Phase::Settled) => return Err("no rotation is in progress".into()),
            (Change::Advance, Phase::Announced) => trust.phase = Phase::Issuing,
            (Change::Advance, Phase::Issuing) => trust.phase = Phase::Switching,
            (Change::Advance, Phase::Switching) => {
                let (certificate, new_key) =
                    trust.next.take().zip(next_key.take()).ok_or("the next authority is missing")?;
                trust.current = certificate;
                *key = new_key;
                trust.generation += 1;
                trust.phase = Phase::Settled;
            }
        }
        Ok(signing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::NodeId;

    fn at(seconds: u64) -> Instant {
        Instant(0) + Duration::from_secs(seconds)
    }

    fn custodian() -> Custodian {
        Custodian::new(Custody { signing: Some(Custodian::first("old", Secret("old key".into()))), age_ms: 0 })
    }

    #[test]
    fn the_age_counts_only_time_with_a_quorum_and_never_twice() {
        let (mut a, mut b) = (custodian(), custodian());
        a.count(at(0), true);
        b.count(at(0), true);
        for second in 1..=100 {
            a.merge(at(second), b.custody(at(second)));
            b.count(at(second), true);
            b.merge(at(second), a.custody(at(second)));
        }
        assert_eq!((a.custody(at(100)).age_ms, b.custody(at(100)).age_ms), (100_000, 100_000));
        a.count(at(1_000_000), false);
        assert_eq!(a.custody(at(2_000_000)).age_ms, 110_000, "suspended, and then without a quorum");
        let mut keyless = Custodian::new(Custody::default());
        keyless.count(at(0), true);
        assert_eq!(keyless.custody(at(5)).age_ms, 0);
    }

    #[test]
    fn clients_change_authority_before_servers_and_no_step_is_undone() {
        let mut own = custodian();
        let first = own.custody(at(0));
        let announce = Change::Announce { certificate: "new".into(), key: Secret("new key".into()) };
        assert!(own.changed(0, Change::Advance).is_err() && own.changed(0, Change::Lifetime(9)).is_err());
        for (version, (change, roots, client, server)) in (0..).zip([
            (announce, "Generation: 1\nold\nnew", "old", "old"),
            (Change::Advance, "Generation: 1\nold\nnew", "new", "old"),
            (Change::Advance, "Generation: 1\nold\nnew", "new", "new"),
            (Change::Advance, "Generation: 2\nnew", "new", "new"),
        ]) {
            assert!(own.changed(version + 1, change.clone()).is_err());
            assert!(own.merge(at(0), Custody { signing: own.changed(version, change).ok(), age_ms: 0 }));
            assert!(!own.merge(at(0), first.clone()) && !own.merge(at(0), Custody::default()));
            assert_eq!(own.trust().unwrap().roots(), roots);
            for (holder, name) in [(Holder::Client(1), client), (Holder::Storage(NodeId(1)), server)] {
                let (certificate, key) = own.signer(holder).unwrap();
                assert_eq!((certificate.trim_end(), key), (name, &Secret(format!("{name} key"))));
            }
        }
    }
}
