//! Limits how many refusals of one caller become events and log lines. The others are counted, and summarized later.
//!
//! A caller gets a burst of [`BURST`], then one every [`INTERVAL`]. A repeat of its last refusal is always counted, and
//! the summaries of a caller that keeps trying become rarer.

use crate::credential::Caller;
use holdfast_types::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// Enough for a person who tries every command once.
pub const BURST: u32 = 32;
/// The time in which a caller earns another event.
pub const INTERVAL: Duration = Duration::from_secs(10);
const SUMMARY_PAUSE_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct Offender {
    /// When its burst is fully earned again.
    full_at: Instant,
    last: String,
    omitted: u64,
    summary_at: Instant,
    summary_pause: Duration,
}

/// The callers that were refused lately. Each needs a certificate of the cluster, which bounds the table.
#[derive(Debug, Default)]
pub struct Refusals(BTreeMap<Caller, Offender>);

impl Refusals {
    /// Takes a refusal, and returns whether it is to be reported now.
    pub fn admit(&mut self, now: Instant, caller: Caller, reason: &str) -> bool {
        let summary_at = now + INTERVAL;
        let last = String::new();
        let new = Offender { full_at: now, last, omitted: 0, summary_at, summary_pause: INTERVAL };
        let offender = self.0.entry(caller).or_insert(new);
        let is_admitted = offender.last != reason && offender.full_at < now + INTERVAL * BURST;
        reason.clone_into(&mut offender.last);
        if is_admitted {
            offender.full_at = offender.full_at.max(now) + INTERVAL;
        } else {
            offender.omitted += 1;
        }
        is_admitted
    }

    /// The summaries that are due: a caller, its last refusal, and how many were not reported.
    pub fn take_summaries(&mut self, now: Instant) -> Vec<(Caller, String, u64)> {
        let mut due = Vec::new();
        self.0.retain(|caller, offender| {
            if now < offender.summary_at {
                return true;
            }
            if offender.omitted == 0 {
                return now < offender.full_at;
            }
            due.push((*caller, offender.last.clone(), std::mem::take(&mut offender.omitted)));
            offender.summary_pause = (2 * offender.summary_pause).min(SUMMARY_PAUSE_MAX);
            offender.summary_at = now + offender.summary_pause;
            true
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_silences_no_other_caller() {
        let (mut refusals, start) = (Refusals::default(), Instant(0));
        let admitted = (0..1000).filter(|n| refusals.admit(start, Caller::Client, &n.to_string())).count();
        assert_eq!(admitted, BURST as usize);
        assert!(refusals.admit(start, Caller::Admin, "x") && !refusals.admit(start, Caller::Admin, "x"));
        assert_eq!(refusals.take_summaries(start), []);
        let expected = [(Caller::Client, "999".to_owned(), 968), (Caller::Admin, "x".to_owned(), 1)];
        assert_eq!(refusals.take_summaries(start + INTERVAL), expected);
        assert_eq!(refusals.take_summaries(start + SUMMARY_PAUSE_MAX), []);
        assert!(refusals.0.is_empty());
    }
}
