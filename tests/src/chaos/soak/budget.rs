//! The stalls of each kind of fault, and the yearly downtime that they add up to: as measured, and without the noise
//! that intervals without a fault have too.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::faults::Fault;
use crate::chaos::stall::NOTICEABLE;

/// The goal for each worker without the noise, in seconds a year: six nines.
const GOAL_SECONDS: f64 = 32.0;

/// Each worker's stalls.
#[derive(Debug, Default)]
pub(super) struct Budget(BTreeMap<&'static str, Stalls>);

/// One worker's stalls in seconds.
#[derive(Debug, Default)]
struct Stalls {
    by_fault: BTreeMap<Fault, Vec<f64>>,
    /// In the intervals without a fault.
    noise: Vec<f64>,
}

fn mean(stalls: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = stalls.len().max(1);
    stalls.sum::<f64>() / count as f64
}

fn longest(stalls: &[f64]) -> f64 {
    stalls.iter().copied().fold(0.0, f64::max)
}

impl Stalls {
    /// The mean of a fault's stalls without the noise. A noticeable stall is a sum of noticeable gaps, so it contains
    /// no shorter noise.
    fn net_mean(&self, stalls: &[f64]) -> f64 {
        let is_noticeable = |stall: f64| stall >= NOTICEABLE.as_secs_f64();
        let noise_in = |stall: f64| {
            mean(
                self.noise.iter().map(|noise| if is_noticeable(*noise) == is_noticeable(stall) { *noise } else { 0.0 }),
            )
        };
        mean(stalls.iter().map(|stall| stall - noise_in(*stall))).max(0.0)
    }

    fn yearly(&self) -> f64 {
        self.by_fault.iter().map(|(fault, stalls)| fault.yearly() * mean(stalls.iter().copied())).sum()
    }

    fn net_yearly(&self) -> f64 {
        self.by_fault.iter().map(|(fault, stalls)| fault.yearly() * self.net_mean(stalls)).sum()
    }
}

impl Budget {
    pub(super) fn add(&mut self, fault: Fault, stalls: &[(&'static str, Duration)]) {
        for (worker, stall) in stalls {
            self.0.entry(worker).or_default().by_fault.entry(fault).or_default().push(stall.as_secs_f64());
        }
    }

    /// Adds the stalls of an interval without a fault.
    pub(super) fn add_noise(&mut self, stalls: &[(&'static str, Duration)]) {
        for (worker, stall) in stalls {
            self.0.entry(worker).or_default().noise.push(stall.as_secs_f64());
        }
    }

    pub(super) fn has_every_fault(&self) -> bool {
        self.0.values().any(|stalls| stalls.by_fault.len() == Fault::ALL.len())
    }

    pub(super) fn is_kept(&self) -> bool {
        self.0.values().all(|stalls| stalls.net_yearly() <= GOAL_SECONDS)
    }
}

impl fmt::Display for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = |name: &str, stalls: &[f64]| {
            format!("  {name:<16} {:>6} {:>8.2} {:>10.2}", stalls.len(), mean(stalls.iter().copied()), longest(stalls))
        };
        for (worker, all) in &self.0 {
            writeln!(f, "{worker:<18} faults   mean s  longest s   a year  s a year  without noise")?;
            writeln!(f, "{}", row("no fault", &all.noise))?;
            for (fault, stalls) in &all.by_fault {
                let rate = fault.yearly();
                let (measured, net) = (rate * mean(stalls.iter().copied()), rate * all.net_mean(stalls));
                writeln!(f, "{} {rate:>8.1} {measured:>9.1} {net:>14.1}", row(fault.name(), stalls))?;
            }
            let (measured, net) = (all.yearly(), all.net_yearly());
            let verdict = if net <= GOAL_SECONDS { "within" } else { "MISSES" };
            write!(f, "  downtime: {measured:.1} s a year as measured, and {net:.1} s without noise: ")?;
            writeln!(f, "{verdict} the goal of {GOAL_SECONDS} s")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_writer(milliseconds: u64) -> [(&'static str, Duration); 1] {
        [("writer", Duration::from_millis(milliseconds))]
    }

    #[test]
    fn downtime_is_each_mean_stall_times_its_yearly_rate() {
        let mut budget = Budget::default();
        for fault in Fault::ALL {
            assert!(!budget.has_every_fault());
            budget.add(fault, &of_writer(500));
        }
        // Three hosts with 20.2 faults each, and a power cut.
        assert!((budget.0["writer"].yearly() - 30.8).abs() < 1e-9);
        assert!(budget.has_every_fault() && budget.is_kept());
        budget.add(Fault::Crash, &of_writer(1500));
        assert!((budget.0["writer"].yearly() - 36.8).abs() < 1e-9);
        assert!(!budget.is_kept());
    }

    #[test]
    fn noise_is_taken_only_off_the_stalls_that_can_contain_it() {
        let mut budget = Budget::default();
        budget.add_noise(&of_writer(100));
        budget.add(Fault::Restart, &of_writer(150));
        budget.add(Fault::Crash, &of_writer(1000));
        budget.add(Fault::DeadDisk, &of_writer(50));
        assert!((budget.0["writer"].net_yearly() - (36.0 * 0.05 + 12.0)).abs() < 1e-9);
        assert!(budget.to_string().contains("17.4 s a year as measured, and 13.8 s without noise"), "{budget}");
    }
}
