//! What follows the halt of a shard.
//!
//! ```text
//! a shortage ──it has ended──▶ the server restarts in-process, and recovers as after a crash
//! the leader contradicts committed entries ──▶ the server stays, so that the operator can back them up
//! any other fault ──▶ the server exits
//! ```

use holdfast_journal::shortage::{RestartBackoff, Shortage, ShortageWatch, has_descriptors};
use holdfast_metadata_core::api::HaltCause;
use holdfast_types::fault::FaultKind;
use std::time::{Duration, Instant};

/// How long a shortage must have been over before the server restarts.
const RESOURCES_LAST: Duration = Duration::from_secs(1);
/// How long a halted server stays, so that `holdfast status` and one scrape of its metrics can show the cause.
const EXIT_AFTER: Duration = Duration::from_secs(15);

/// The halt of a shard.
#[derive(Clone, Debug)]
pub(crate) struct Halt {
    pub cause: HaltCause,
    /// The text for the operator.
    pub reason: String,
}

/// Why the server cannot continue as it is.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ServerFault {
    /// The shortage that halted it has ended.
    Restart,
    /// It has halted for good, for this reason.
    Exit(String),
}

/// The halts of one run of the server.
#[derive(Default)]
pub(crate) struct Failures {
    watch: ShortageWatch,
    backoff: RestartBackoff,
    /// The shortage that explains each halt, judged when the halt was first seen.
    causes: Vec<Option<Shortage>>,
    /// Since when the server has been ready to restart.
    recovered: Option<Instant>,
    /// Since when it has had a fault that cannot pass.
    broken: Option<Instant>,
}

impl Failures {
    pub fn new(backoff: RestartBackoff) -> Self {
        Self { backoff, ..Self::default() }
    }

    /// Whether a lack of space explains a halt.
    pub fn lacked_space(&self) -> bool {
        self.causes.contains(&Some(Shortage::Space))
    }

    /// Starts the wait before a restart again, because the shortage has not ended after all.
    pub fn postpone(&mut self) {
        self.recovered = None;
    }

    /// Takes all halts so far, and whether disk space is low. Called periodically.
    pub fn look(&mut self, now: Instant, halts: &[Halt], is_full: bool) -> Option<ServerFault> {
        self.watch.look();
        for halt in &halts[self.causes.len()..] {
            self.causes.push(match halt.cause {
                HaltCause::Fault(kind) => self.watch.explain(kind, is_full),
                HaltCause::Diverged => self.watch.explain(FaultKind::Other, is_full),
            });
        }
        if halts.is_empty() || halts.iter().any(|halt| halt.cause == HaltCause::Diverged) {
            return None;
        }
        if let Some(at) = self.causes.iter().position(Option::is_none) {
            return (now >= *self.broken.get_or_insert(now) + EXIT_AFTER)
                .then(|| ServerFault::Exit(halts[at].reason.clone()));
        }
        let lasts = (is_full && self.lacked_space()) || !has_descriptors();
        self.recovered = (!lasts).then(|| self.recovered.unwrap_or(now));
        self.recovered
            .filter(|since| now >= *since + self.backoff.wait(RESOURCES_LAST, now))
            .map(|_| ServerFault::Restart)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EIO: i32 = 5;
    const EMFILE: i32 = 24;
    const ENOSPC: i32 = 28;
    const EDQUOT: i32 = 122;

    fn fault(kind: FaultKind) -> Halt {
        Halt { cause: HaltCause::Fault(kind), reason: format!("{kind:?}") }
    }

    fn verdict(halts: &[Halt], is_full: bool) -> Option<ServerFault> {
        let mut failures = Failures::default();
        let now = Instant::now();
        assert_eq!(failures.look(now, halts, is_full), None);
        failures.look(now + EXIT_AFTER, halts, is_full)
    }

    #[test]
    fn an_earlier_restart_and_a_failed_trial_write_delay_a_restart() {
        let mut backoff = RestartBackoff::default();
        let start = Instant::now();
        backoff.restarted(start);
        let mut failures = Failures::new(backoff);
        let halts = [fault(FaultKind::Call(EDQUOT))];
        let at = |failures: &mut Failures, waits: u32| failures.look(start + RESOURCES_LAST * waits, &halts, false);
        assert_eq!([0, 1, 2].map(|waits| at(&mut failures, waits)), [None, None, Some(ServerFault::Restart)]);
        assert!(failures.lacked_space());
        failures.postpone();
        assert_eq!([3, 4, 5].map(|waits| at(&mut failures, waits)), [None, None, Some(ServerFault::Restart)]);
    }

    #[test]
    fn a_server_restarts_only_if_every_halt_was_a_shortage_that_has_ended() {
        let descriptors = FaultKind::Call(EMFILE);
        let space = FaultKind::Call(ENOSPC);
        let sync = FaultKind::FileSync(Some(EIO));
        assert_eq!(verdict(&[], false), None);
        assert_eq!(verdict(&[fault(descriptors), fault(space)], false), Some(ServerFault::Restart));
        assert_eq!(verdict(&[fault(space)], true), None);
        assert_eq!(verdict(&[fault(descriptors), fault(sync)], false), Some(ServerFault::Exit(fault(sync).reason)));
        assert_eq!(verdict(&[Halt { cause: HaltCause::Diverged, ..fault(sync) }], false), None);
    }
}
