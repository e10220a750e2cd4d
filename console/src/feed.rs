//! One query to the cluster, cached for all open pages.
//!
//! * The cluster is asked only when a page asks, at most once per [`FRESH`] and never twice at a time.
//! * A page waits at most [`PATIENCE`]. It then gets the last value with its true age, so a cluster that does not
//!   answer shows as stale and does not hold a connection.

use anyhow::Result;
use holdfast_args::terminal::error::format_chain;
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long an answer is reused. Half a page's polling interval, so that each poll of one page gets a new answer.
const FRESH: Duration = Duration::from_secs(1);
/// How long after the start of a query a page stops waiting for it. Less than a page's polling interval.
const PATIENCE: Duration = Duration::from_millis(1500);

/// What is known of one query.
#[derive(Default)]
pub struct Reading {
    /// The last successful answer as JSON, and when it arrived.
    value: Option<(String, Instant)>,
    /// Why the latest query failed.
    error: Option<String>,
}

impl Reading {
    /// The outcome of a query that has just ended.
    pub fn of(outcome: Result<impl Serialize>) -> Self {
        match outcome.and_then(|value| Ok(serde_json::to_string(&value)?)) {
            Ok(json) => Self { value: Some((json, Instant::now())), error: None },
            Err(error) => Self { value: None, error: Some(format_chain(&error)) },
        }
    }

    /// An object with `value`, `age_ms` and `error`, each of which may be `null`.
    pub fn json(&self) -> String {
        let value = self.value.as_ref().map_or("null", |(json, _)| json);
        let age = serde_json::json!(self.value.as_ref().map(|(_, at)| at.elapsed().as_millis() as u64));
        format!(r#"{{"age_ms":{age},"error":{},"value":{value}}}"#, serde_json::json!(self.error))
    }
}

/// The latest reading of a query.
#[derive(Default)]
pub struct Feed {
    reading: Arc<Mutex<Reading>>,
    /// When the latest query started, and a channel that closes when it ends.
    latest: Mutex<Option<(Instant, watch::Receiver<()>)>>,
}

impl Feed {
    /// Runs `query` unless another one is recent or still runs, and returns [`Reading::json`].
    pub async fn read<T: Serialize>(&self, query: impl Future<Output = Result<T>> + Send + 'static) -> String {
        let (started, mut running) = {
            let mut latest = self.latest.lock();
            latest.take_if(|(started, running)| started.elapsed() >= FRESH && running.has_changed().is_err());
            latest.get_or_insert_with(|| (Instant::now(), self.start(query))).clone()
        };
        // Either way the reading says how old it is.
        let _ = tokio::time::timeout_at(started + PATIENCE, running.changed()).await;
        self.reading.lock().json()
    }

    fn start<T: Serialize>(&self, query: impl Future<Output = Result<T>> + Send + 'static) -> watch::Receiver<()> {
        let (reading, (ended, running)) = (Arc::clone(&self.reading), watch::channel(()));
        tokio::spawn(async move {
            let new = Reading::of(query.await);
            let mut reading = reading.lock();
            *reading = Reading { value: new.value.or_else(|| reading.value.take()), error: new.error };
            drop(ended);
        });
        running
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    async fn read(feed: &Feed, query: impl Future<Output = Result<u32>> + Send + 'static) -> Value {
        serde_json::from_str(&feed.read(query).await).expect("JSON")
    }

    #[tokio::test]
    async fn a_failed_or_hung_query_leaves_the_last_value_with_its_age() {
        let feed = Feed::default();
        assert_eq!(read(&feed, async { Ok(1) }).await["value"], 1);
        tokio::time::sleep(FRESH).await;
        let failed = read(&feed, async { Err(anyhow::anyhow!("no \"leader\"")) }).await;
        assert_eq!((&failed["value"], &failed["error"]), (&json!(1), &json!("no \"leader\"")));
        tokio::time::sleep(FRESH).await;
        assert_eq!(read(&feed, std::future::pending()).await["value"], 1);
        let hung = read(&feed, async { Ok(2) }).await;
        assert_eq!(hung["value"], 1, "a second query ran beside the first");
        assert!(hung["age_ms"].as_u64() >= Some((2 * FRESH + PATIENCE).as_millis() as u64), "{hung}");
    }
}
