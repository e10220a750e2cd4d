//! The stalls of each kind of fault, and the yearly downtime that they add up to.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::faults::Fault;

/// The goal for each worker, in seconds a year. Five nines allow 315.
const GOAL_SECONDS: f64 = 100.0;

/// Each worker's stalls in seconds, by fault.
#[derive(Debug, Default)]
pub(super) struct Budget(BTreeMap<&'static str, BTreeMap<Fault, Vec<f64>>>);

fn mean(stalls: &[f64]) -> f64 {
    stalls.iter().sum::<f64>() / stalls.len() as f64
}

fn yearly(stalls: &BTreeMap<Fault, Vec<f64>>) -> f64 {
    stalls.iter().map(|(fault, stalls)| fault.yearly() * mean(stalls)).sum()
}

impl Budget {
    pub(super) fn add(&mut self, fault: Fault, stalls: &[(&'static str, Duration)]) {
        for (worker, stall) in stalls {
            self.0.entry(worker).or_default().entry(fault).or_default().push(stall.as_secs_f64());
        }
    }

    pub(super) fn has_every_fault(&self) -> bool {
        self.0.values().any(|stalls| stalls.len() == Fault::ALL.len())
    }

    pub(super) fn is_kept(&self) -> bool {
        self.0.values().all(|stalls| yearly(stalls) < GOAL_SECONDS)
    }
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (worker, all) in &self.0 {
            writeln!(f, "{worker:<18} faults   mean s  longest s   a year  s a year")?;
            for (fault, stalls) in all {
                let (name, count, rate) = (fault.name(), stalls.len(), fault.yearly());
                let (mean, longest) = (mean(stalls), stalls.iter().copied().fold(0.0, f64::max));
                writeln!(f, "  {name:<16} {count:>6} {mean:>8.2} {longest:>10.2} {rate:>8.1} {:>9.1}", rate * mean)?;
            }
            let verdict = if yearly(all) < GOAL_SECONDS { "within" } else { "MISSES" };
            writeln!(f, "  downtime: {:.0} s a year, {verdict} the goal of {GOAL_SECONDS} s", yearly(all))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downtime_is_each_mean_stall_times_its_yearly_rate() {
        let mut budget = Budget::default();
        for fault in Fault::ALL {
            assert!(!budget.has_every_fault());
            budget.add(fault, &[("writer", Duration::from_secs(1))]);
        }
        // Three hosts with 20.2 faults each, and a power cut.
        assert!((yearly(&budget.0["writer"]) - 61.6).abs() < 1e-9);
        assert!(budget.has_every_fault() && budget.is_kept());
        budget.add(Fault::Crash, &[("writer", Duration::from_secs(9))]);
        assert!((yearly(&budget.0["writer"]) - 109.6).abs() < 1e-9);
        assert!(!budget.is_kept());
    }
}
