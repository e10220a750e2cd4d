//! Logs the start, progress and end of a rebuild, with the same figures as `holdfast status`.

use holdfast_wire::admin::RebuildStatus;
use std::time::{Duration, Instant};

/// The interval between progress lines.
const EACH: Duration = Duration::from_mins(1);
/// The interval doubles up to this limit while there is no progress, for example because no disk is available.
const EACH_AT_REST: Duration = Duration::from_hours(1);
/// The rebuild is logged as done only after this long without work, because a lost disk may have returned and the
/// leader may not have planned the rebalancing yet.
const DONE_AFTER: Duration = Duration::from_secs(5);

/// The kind of line to log.
#[derive(Debug, PartialEq, Eq)]
enum News {
    Begins,
    GoesOn,
    Done { took: Duration },
}

/// A rebuild in progress.
#[derive(Debug)]
struct Running {
    begun: Instant,
    /// When work last remained.
    busy: Instant,
    told: Instant,
    /// The time from the last line to the next.
    pause: Duration,
    /// The copies and bytes that remained at the last line.
    left: (u64, u64),
}

/// Tracks what has been logged about a rebuild.
#[derive(Debug, Default)]
pub struct RebuildLog {
    running: Option<Running>,
}

impl RebuildLog {
    /// Logs a line if one is due. `None` means that another server leads, and logs instead.
    pub fn look(&mut self, now: Instant, status: Option<&RebuildStatus>) {
        let Some(status) = status else {
            self.running = None;
            return;
        };
        let RebuildStatus { lost, draining, moving, under_way, bytes_left, seconds_left } = *status;
        let copies_left = status.copies_left();
        match self.news(now, copies_left, bytes_left) {
            Some(News::Begins) => {
                tracing::info!(copies_left, bytes_left, lost, draining, moving, under_way, "rebuild started");
            }
            Some(News::GoesOn) => {
                tracing::info!(
                    copies_left,
                    bytes_left,
                    seconds_left,
                    lost,
                    draining,
                    moving,
                    under_way,
                    "rebuild in progress"
                );
            }
            Some(News::Done { took }) => {
                tracing::info!(took_s = took.as_secs(), "rebuild ended: no replicas are known to be missing");
            }
            None => {}
        }
    }

    fn news(&mut self, now: Instant, copies: u64, bytes: u64) -> Option<News> {
        let left = (copies, bytes);
        let Some(running) = &mut self.running else {
            if copies == 0 {
                return None;
            }
            self.running = Some(Running { begun: now, busy: now, told: now, pause: EACH, left });
            return Some(News::Begins);
        };
        if copies > 0 {
            running.busy = now;
        } else if now - running.busy >= DONE_AFTER {
            let took = running.busy - running.begun;
            self.running = None;
            return Some(News::Done { took });
        }
        if copies == 0 || now - running.told < running.pause {
            return None;
        }
        running.pause = if left == running.left { (running.pause * 2).min(EACH_AT_REST) } else { EACH };
        running.told = now;
        running.left = left;
        Some(News::GoesOn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls once per second. `left` gives the copies remaining at that second.
    fn said(seconds: u64, left: impl Fn(u64) -> u64) -> Vec<(u64, News)> {
        let begun = Instant::now();
        let mut log = RebuildLog::default();
        let look =
            |second| Some((second, log.news(begun + Duration::from_secs(second), left(second), 7 * left(second))?));
        (0..seconds).filter_map(look).collect()
    }

    #[test]
    fn rebuild_is_logged_at_start_each_minute_and_at_end() {
        let news = said(300, |second| if second == 70 { 0 } else { 160u64.saturating_sub(second) });
        let took = Duration::from_secs(159);
        assert_eq!(
            news,
            [(0, News::Begins), (60, News::GoesOn), (120, News::GoesOn), (164, News::Done { took })],
            "a moment without anything to do is no end"
        );
        assert!(said(300, |_| 0).is_empty());
    }

    #[test]
    fn stalled_rebuild_is_logged_with_backoff() {
        let news = said(86_400, |_| 5);
        assert!((25..40).contains(&news.len()), "{}", news.len());
    }
}
