//! Repeats requests to an S3 server. Time bounds the retries, and each attempt has a limit that suits its size.
//!
//! Every request of a repository may be repeated, and may take effect after it was given up.
//!
//! `backon` cannot tell an attempt how the last one went, which its limit depends on.

use crate::failure::{Failure, Silence};
use object_store::{Error, Result};
use std::time::{Duration, Instant};

/// The time for a first attempt, and for each MiB that it carries. Both double after an attempt that needed more.
const ATTEMPT: Duration = Duration::from_secs(10);
const ATTEMPT_PER_MIB: Duration = Duration::from_secs(4);
/// No attempt begins later than this after the first, or than four times the first one's limit.
const PATIENCE: Duration = Duration::from_mins(5);
/// The first and the longest pause between attempts.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The attempts and the time for a server that has never answered.
const STRANGER: (u32, Duration) = (3, Duration::from_secs(20));

/// How a request is repeated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// One attempt without a limit: a file system has its own retries.
    Never,
    /// The first request. It gives up soon unless the server answers, because the endpoint may be mistyped.
    Briefly,
    Patiently,
}

/// The time for an attempt, or for each part of its answer.
#[derive(Clone, Copy)]
pub struct Limit(Option<Duration>);

impl Limit {
    pub async fn on<T>(self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(limit) = self.0 else { return work.await };
        let silent = |_| Error::Generic { store: "S3", source: Box::new(Silence(limit)) };
        tokio::time::timeout(limit, work).await.map_err(silent)?
    }
}

impl Retry {
    /// Makes attempts at a request that carries about this many bytes.
    pub async fn run<T, F: Future<Output = Result<T>>>(self, bytes: u64, attempt: impl Fn(Limit) -> F) -> Result<T> {
        if self == Self::Never {
            return attempt(Limit(None)).await;
        }
        let first = Instant::now();
        let mut attempts = Attempts::new(self, bytes);
        loop {
            let began = Instant::now();
            let error = match attempt(Limit(Some(attempts.limit))).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let failure = Failure::of(&error);
            if !failure.may_pass() {
                return Err(error);
            }
            match attempts.failed(began.elapsed(), first.elapsed(), failure.status().is_some()) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return Err(error),
            }
        }
    }
}

/// The attempts at one request.
struct Attempts {
    retry: Retry,
    /// The time for the next one.
    limit: Duration,
    patience: Duration,
    pause: Duration,
    unanswered: u32,
}

impl Attempts {
    fn new(retry: Retry, bytes: u64) -> Self {
        let limit = ATTEMPT + ATTEMPT_PER_MIB * (bytes >> 20) as u32;
        Self { retry, limit, patience: PATIENCE.max(limit * 4), pause: PAUSE.0 / 2, unanswered: 0 }
    }

    /// Takes the time of a failed attempt and of all so far. Returns the pause before the next, if there is to be one.
    fn failed(&mut self, took: Duration, total: Duration, was_answered: bool) -> Option<Duration> {
        self.unanswered += u32::from(!was_answered);
        let is_absent = !was_answered && (self.unanswered >= STRANGER.0 || total >= STRANGER.1);
        if total >= self.patience || (is_absent && self.retry == Retry::Briefly) {
            return None;
        }
        if took >= self.limit {
            self.limit *= 2;
        }
        self.pause = (self.pause * 2).min(PAUSE.1);
        Some(self.pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a request succeeds and after how many seconds, if the server `needs` so many and fails `until` so many.
    fn outcome(retry: Retry, mib: u64, needs: u64, until: u64) -> (bool, u64) {
        let mut attempts = Attempts::new(retry, mib << 20);
        let mut now = Duration::ZERO;
        let needs = Duration::from_secs(needs);
        loop {
            let took = needs.min(attempts.limit);
            let is_answered = needs < attempts.limit;
            now += took;
            if is_answered && now.as_secs() >= until {
                return (true, now.as_secs());
            }
            let Some(pause) = attempts.failed(took, now, is_answered) else { return (false, now.as_secs()) };
            now += pause;
        }
    }

    #[test]
    fn retries_outlast_an_outage_and_a_slow_link_but_end() {
        const EVER: u64 = 1 << 20;
        for retry in [Retry::Briefly, Retry::Patiently] {
            assert!(matches!(outcome(retry, 0, 0, 90), (true, 90..96)));
            assert!(matches!(outcome(retry, 0, 0, EVER), (false, 300..306)));
        }
        assert!(outcome(Retry::Patiently, 32, 500, 0).0);
        assert_eq!(outcome(Retry::Patiently, 0, EVER, 0), (false, 311));
        assert_eq!(outcome(Retry::Briefly, 0, EVER, 0), (false, 30));
    }
}
