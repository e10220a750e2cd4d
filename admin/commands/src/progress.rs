//! Shows the progress of long-running admin commands on standard error: a bar on a terminal, and lines elsewhere.

use crate::clock::{date, now};
use holdfast_types::{Timestamp, readable};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Interval between progress lines.
const PRINT_INTERVAL: Duration = Duration::from_secs(2);
const TEMPLATE: &str = "{prefix} [{bar:20}] {pos}/{len} {wide_msg}";

/// The progress of one phase, with its estimated end.
#[derive(Clone)]
pub struct Progress(Arc<Mutex<State>>);

struct State {
    phase: &'static str,
    /// Hidden unless standard error is a terminal that can redraw a line.
    bar: ProgressBar,
    started: Instant,
    printed: Instant,
    /// Units done and total units, per worker.
    parts: BTreeMap<u64, (u64, u64)>,
    detail: String,
    /// An estimate that is better than the rate so far.
    left: Option<Duration>,
}

impl Progress {
    /// Begins to report on a phase of the work.
    pub fn new(phase: &'static str) -> Self {
        let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid").progress_chars("=> ");
        let bar = ProgressBar::new(0).with_style(style).with_prefix(phase).with_finish(ProgressFinish::AndClear);
        let started = Instant::now();
        let parts = BTreeMap::new();
        let state = State { phase, bar, started, printed: started, parts, detail: String::new(), left: None };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Sets the text after the estimate, and the time left if the caller knows it. The next `at` shows both.
    pub fn describe(&self, detail: String, left: Option<Duration>) {
        let mut state = self.0.lock();
        state.detail = detail;
        state.left = left;
    }

    /// Records one worker's progress.
    pub fn at(&self, worker: u64, done: u64, total: u64) {
        let mut state = self.0.lock();
        state.parts.insert(worker, (done.min(total), total));
        if state.bar.is_hidden() && state.printed.elapsed() < PRINT_INTERVAL {
            return;
        }
        let (done, total) = state.parts.values().fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
        let left = state.left.or_else(|| time_left(state.started.elapsed(), done, total));
        let mut text = left.map_or_else(|| "no estimate yet".to_owned(), |left| estimate(now(), left));
        if !state.detail.is_empty() {
            text = format!("{text}; {}", state.detail);
        }
        if state.bar.is_hidden() {
            state.printed = Instant::now();
            eprintln!("{}: {done} of {total} ({} %), {text}", state.phase, done * 100 / total.max(1));
        } else {
            state.bar.update(|bar| {
                bar.set_len(total);
                bar.set_pos(done);
            });
            state.bar.set_message(text);
        }
    }

    /// Ends the phase's report.
    pub fn end(&self) {
        let state = self.0.lock();
        state.bar.finish_and_clear();
        if state.started.elapsed() >= PRINT_INTERVAL {
            eprintln!("{}: done in {:.1} s", state.phase, state.started.elapsed().as_secs_f64());
        }
    }
}

/// The time left at the rate so far.
fn time_left(elapsed: Duration, done: u64, total: u64) -> Option<Duration> {
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * (total - done) as f64 / done as f64).ok()
}

/// The time left and the time of the end. An end within 12 hours needs no date.
fn estimate(now: Timestamp, left: Duration) -> String {
    let end = date(Timestamp { seconds: now.seconds.saturating_add_unsigned(left.as_secs()), nanos: 0 });
    let time = end.split_once('T').filter(|_| left.as_secs() < 12 * 3600).map_or(end.as_str(), |(_, time)| time);
    format!("about {} left, ends at {} UTC", readable::seconds(left.as_secs()), time.trim_end_matches('Z'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_estimates_the_end() {
        let left = time_left(Duration::from_secs(10), 25, 100).expect("an estimate");
        assert_eq!(estimate(Timestamp::default(), left), "about 30 s left, ends at 00:00:30 UTC");
        assert_eq!(estimate(Timestamp::default(), left * 3000), "about 25 h left, ends at 1970-01-02T01:00:00 UTC");
        assert_eq!([100, 0].map(|total| time_left(Duration::from_secs(10), 0, total)), [None; 2]);
    }
}
