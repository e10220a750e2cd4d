//! When shard 0's leader replaces the signing key, and what the retired authorities vouch for.
//!
//! ```text
//! a host departs ──▶ Prepare ──most voters have saved the successor──▶ Retire ──▶ Amend, as the records change
//! ```
//! Invariants:
//! * A successor's key is made only once the host has no metadata server, so the host never learns it.
//! * A successor signs only once most voters have it, so a later leader goes on with the same one.
//! * Between two retirements, no holder becomes unrecorded. A restore of older records thus gives a retired key nothing.

use holdfast_wire::authority::Holder;
use holdfast_wire::retirement::{KeyId, Retirement, Vouched};
use std::collections::BTreeSet;

/// Whether shard 0 lacks the record of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recording {
    /// It has the record, or needs none.
    Done,
    /// It would take the record.
    Wanted,
    /// The key is of a storage node whose host was removed.
    Refused,
}

/// What shard 0 knows of keys and of the hosts that have them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyFacts {
    /// The hosts that have left or were removed, and have a key that only a new authority ends.
    pub departed: BTreeSet<u64>,
    /// Those that would be among them, but still have a metadata server.
    pub departing: BTreeSet<u64>,
    /// The keys that stay valid, each with the generation of the authorities that certified it.
    pub keys: Vec<(Holder, KeyId, u64)>,
    /// The holders whose certificates are older than the records.
    pub unrecorded: BTreeSet<Holder>,
}

/// A change of the authorities.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetirementStep {
    /// Makes a successor that these hosts do not know.
    Prepare(BTreeSet<u64>),
    /// Puts the successor in place. The retired authorities then vouch for these.
    Retire(Vouched),
    /// Changes no authority.
    Amend(Retirement),
}

impl KeyFacts {
    /// The change that is due for authorities of this `generation`. Most voters must have saved them.
    pub fn step(&self, now: &Retirement, generation: u64) -> Option<RetirementStep> {
        if now.successor.is_some() {
            let vouched = Vouched { keys: self.certified_before(u64::MAX), unrecorded: self.unrecorded.clone() };
            return Some(RetirementStep::Retire(vouched));
        }
        if !self.departed.is_subset(&now.departed) {
            return Some(RetirementStep::Prepare(self.departed.clone()));
        }
        let mut vouched = Vouched::default();
        if !now.retired.is_empty() {
            vouched.keys = self.certified_before(generation);
            vouched.unrecorded = &self.unrecorded & &now.vouched.unrecorded;
        }
        // A host that has come back may learn the current key.
        let amended = Retirement { departed: self.departed.clone(), vouched, ..now.clone() };
        (amended != *now).then_some(RetirementStep::Amend(amended))
    }

    /// Whether a host has a key that these authorities have yet to end.
    pub fn is_pending(&self, host: u64, now: &Retirement) -> bool {
        self.departing.contains(&host) || (self.departed.contains(&host) && !now.departed.contains(&host))
    }

    fn certified_before(&self, generation: u64) -> BTreeSet<(Holder, KeyId)> {
        self.keys.iter().filter(|(.., by)| *by < generation).map(|(holder, key, _)| (*holder, *key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_wire::retirement::{Retired, Successor};

    const APP: Holder = Holder::Client(7);
    const OLD: Holder = Holder::Client(8);

    fn retired(facts: &KeyFacts) -> Retirement {
        let successor = Successor { certificate: String::new(), departed: facts.departed.clone() };
        let prepared = Retirement { successor: Some(successor), ..Retirement::default() };
        let Some(RetirementStep::Retire(vouched)) = facts.step(&prepared, 2) else { panic!("not retired") };
        let retired = vec![Retired { certificate: Vec::new(), cross_certificate: None }];
        Retirement { departed: facts.departed.clone(), successor: None, retired, vouched }
    }

    fn amended(facts: &KeyFacts, now: &Retirement) -> Retirement {
        let Some(RetirementStep::Amend(amended)) = facts.step(now, 4) else { panic!("not amended") };
        amended
    }

    #[test]
    fn each_departure_retires_the_key_once_its_host_has_no_server() {
        let mut facts = KeyFacts { departing: [1].into(), ..KeyFacts::default() };
        let first = Retirement::default();
        assert!(facts.step(&first, 0).is_none() && facts.is_pending(1, &first) && !facts.is_pending(2, &first));
        facts.departed = std::mem::take(&mut facts.departing);
        assert_eq!(facts.step(&first, 0), Some(RetirementStep::Prepare([1].into())));
        let second = retired(&facts);
        assert!(facts.step(&second, 4).is_none() && !facts.is_pending(1, &second));
        let returned = amended(&KeyFacts::default(), &second);
        assert_eq!(facts.step(&returned, 4), Some(RetirementStep::Prepare([1].into())));
    }

    #[test]
    fn a_retired_authority_vouches_for_late_records_but_for_no_new_name() {
        let mut facts = KeyFacts { departed: [1].into(), unrecorded: [OLD].into(), ..KeyFacts::default() };
        let now = retired(&facts);
        assert!(now.vouched.admits(OLD, KeyId(9)) && !now.vouched.admits(APP, KeyId(1)));
        // A follower has certified one key with the old authority, OLD has connected, and a restore has forgotten APP.
        facts.keys = vec![(APP, KeyId(1), 2), (APP, KeyId(2), 4), (OLD, KeyId(3), 0)];
        facts.unrecorded = [APP].into();
        let expected = Vouched { keys: [(APP, KeyId(1)), (OLD, KeyId(3))].into(), unrecorded: [].into() };
        assert_eq!(amended(&facts, &now).vouched, expected);
    }
}
